"""Failover on OVN, EVPN and in clouds, on unusual links, and under the host's own rules."""

import os
import shutil
import signal
import socket
import time
import unittest

from fabrics import PAIR, VIP, Aws, Hetzner, Site, use_evpn, use_ovn
from lab import PROGRAMS, ROOT, run, wait_for

FLOATING = f"VirtualHost {VIP}/24 ports=tcp:80\nEndVirtualHost"


class Case(unittest.TestCase):
    def setUp(self):
        self.site = self.enterContext(Site())
        self.addCleanup(self.keep_logs)

    def keep_logs(self):
        folder = PROGRAMS.parent / "networks" / self.id().removeprefix("__main__.")
        folder.mkdir(parents=True, exist_ok=True)
        for log in self.site.dir.glob("*/atmd.log"):
            shutil.copy(log, folder / f"{log.parent.name}.log")

    def fails_over(self, begin, end):
        """Puts each ATM through a fault while it is the owner, and prints the outages."""
        site = self.site
        for _ in PAIR:
            owner, backup = site.owner_and_backup()
            since = time.monotonic()
            begin(owner)
            site.wait_for_server(backup)
            print(f"{time.monotonic() - since:.1f} s", end=" ", flush=True)
            end(owner)
            site.wait_until_ok(backup)
            self.assertEqual((site.owners(), site.ask()), ([backup], backup))

    def signal(self, number):
        return lambda host: os.killpg(self.site.daemons[host].pid, number)


class Faults:
    """The faults that every network must survive."""

    def test_crash(self):
        self.fails_over(self.site.crash, self.site.boot)

    def test_paused_daemon(self):
        self.fails_over(self.signal(signal.SIGSTOP), self.signal(signal.SIGCONT))

    def test_switchover(self):
        self.fails_over(lambda host: self.site.atmctl(host, "switchover"), lambda _: None)


class FabricFaults(Faults):
    def test_blocked_peer_traffic_leaves_one_owner(self):
        site = self.site
        site.sh("atm1", "nft 'table ip cut { chain in { type filter hook input priority 0;"
                        "ip saddr 10.1.0.2 drop; }; }'")
        end = time.monotonic() + 15
        while time.monotonic() < end:
            self.assertLess(len(site.owners()), 2)
        self.assertEqual([wait_for("an answer", site.ask)], site.owners())


class Ovn(FabricFaults, Case):
    def setUp(self):
        super().setUp()
        use_ovn(self.site)
        self.site.start_atms(FLOATING)


class Evpn(FabricFaults, Case):
    def setUp(self):
        super().setUp()
        use_evpn(self.site)
        self.site.start_atms(FLOATING)

    def test_split_fabric_is_announced_and_heals(self):
        """ADR-0031 admits two owners here. The clients of the larger side must be served."""
        site = self.site
        if site.owner_and_backup()[0] != "atm1":
            site.atmctl("atm1", "switchover")
        site.wait_until_ok()
        wait_for("the notice", lambda: "a witness prevents" in site.atmctl("atm1", "status"))
        site.sh("gateway", "ip link set eth0 down")
        site.wait_for_server("atm2")
        site.sh("gateway", "ip link set eth0 up")
        site.wait_until_ok()
        wait_for("one owner that serves", lambda: [site.ask()] == site.owners())


class CloudFaults(Faults):
    def setUp(self):
        super().setUp()
        self.cloud = self.provider(self.site)
        self.addCleanup(self.cloud.close)
        host = f"VirtualHost {self.site.vip}/32 ports=tcp:80\n{self.cloud.claim}\nEndVirtualHost"
        self.site.start_atms(host, witness=True)
        wait_for("the route", lambda: "the provider" in self.site.atmctl("atm1", "events"))

    def test_refused_call_is_repeated(self):
        def crash(host):
            self.cloud.faults.add("refuse")
            self.site.crash(host)

        self.fails_over(crash, self.site.boot)
        self.assertFalse(self.cloud.faults)

    def test_late_call_of_a_former_owner_is_undone(self):
        site, cloud = self.site, self.cloud
        owner, backup = site.owner_and_backup()
        cloud.takes.clear()
        cloud.faults.add("late")
        site.atmctl(owner, "switchover")
        wait_for("the call", lambda: not cloud.faults)
        site.crash(backup)
        wait_for("the late effect", lambda: backup in cloud.takes)
        since = time.monotonic()
        site.wait_for_server(owner)
        print(f"{time.monotonic() - since:.1f} s", end=" ", flush=True)

    def test_outage_of_the_api_moves_nothing(self):
        site = self.site
        owner, _ = site.owner_and_backup()
        epoch = site.status()["epoch"]
        self.cloud.faults.add("down")
        check = lambda: site.run(owner, "atmctl", "status", "--check", check=False).returncode
        wait_for("a warning", lambda: check() == 1, 90)
        end = time.monotonic() + 20
        while time.monotonic() < end:
            self.assertEqual(site.ask(), owner)
        self.cloud.faults.clear()
        site.wait_until_ok()
        self.assertEqual(site.status()["epoch"], epoch)


class HetznerCloud(CloudFaults, Case):
    provider = Hetzner

    def test_hanging_call_moves_the_address_back(self):
        site = self.site
        owner, backup = site.owner_and_backup()
        wrapper = site.dir / "claim"
        hang = f"ip address | grep -q 10.1.0.{backup[-1]}/ && exec sleep 600"
        wrapper.write_text(wrapper.read_text().replace("\n", f"\n{hang}\n", 1))
        with self.assertRaisesRegex(AssertionError, "(?s)exit 1.*lost that role"):
            site.atmctl(owner, "switchover")
        site.wait_for_server(owner)


class AwsCloud(CloudFaults, Case):
    provider = Aws


class Links(Case):
    def test_address_on_lo_or_a_tunnel_moves(self):
        site = self.site
        vpn = lambda host: site.spawn(host, "socat", "-u", "TUN,tun-name=tun0,up", "/dev/null")
        vpns = {host: vpn(host) for host in PAIR}
        site.start_atms(f"VirtualHost front\nAddress {VIP}/24\nAddress 10.7.0.1/32 dev lo\n"
                        "Address 10.7.0.2/32 dev tun0\nEndVirtualHost")
        self.fails_over(lambda host: site.atmctl(host, "switchover"), lambda _: None)
        owner, _ = site.owner_and_backup()
        for site.vip in ("10.7.0.1", "10.7.0.2"):
            self.assertEqual(site.owners(), [owner])

        # keepalived#905, #1596: a restart of the VPN creates its interface anew.
        for host in PAIR:
            site.stop(vpns[host])
            vpn(host)
        wait_for("the address", lambda: site.owners() == [site.ask(address=VIP)])
        site.wait_until_ok()
        site.vip = VIP
        self.fails_over(lambda host: site.sh(host, "ip link set tun0 down"),
                        lambda host: site.sh(host, "ip link set tun0 up"))

    def test_backup_is_silent_where_it_shares_the_mac_address(self):
        site = self.site
        site.add_second_network(numbered=())
        for host in PAIR:
            site.sh(host, "ip link set eth1 address 02:00:00:00:aa:01")
        site.start_atms(f"VirtualHost front verify=none\nAddress {VIP}/24\n"
                        "Address 10.9.0.100/24 dev eth1\nEndVirtualHost",
                        interfaces=["eth0", "eth1"])
        _, backup = site.owner_and_backup()
        sent = lambda: site.sh(backup, "ip -s link show eth1").splitlines()[-1].split()[1]
        before = sent()
        self.assertIn(" 100 received", site.sh("gateway", "ping -qc 100 -i 0.1 10.9.0.100"))
        self.assertEqual(sent(), before)

    def test_tie_breaker_on_an_interface_that_is_not_listed(self):
        site = self.site
        site.add_second_network()
        for host in PAIR:
            site.sh(host, "ip route replace default via 10.9.0.252; ip -6 route flush default")
        site.start_atms(FLOATING, interfaces=["eth0"])
        self.fails_over(site.crash, site.boot)


def balanced(vip, *servers):
    """Returns a virtual host that balances port 80 over `servers`, each "ADDRESS METHOD"."""
    names = [f"s{number}" for number in range(len(servers))]
    return "\n".join([
        "Services\nService web tcp:80 connect check=server\nEndServices\nServers",
        *(f"Server {name} {server} noping" for name, server in zip(names, servers)),
        "EndServers\nServerPool pool fall=1", *(f"AddServer {name} web" for name in names),
        "CheckPortFrequency 2\nCheckPortTimeout 1\nEndServerPool",
        f"VirtualHost {vip}\nAddServerPool pool\nEndVirtualHost"])


class HostRules(Case):
    def start_farm(self, vip=VIP):
        self.site.start_atms(balanced(vip, "10.1.0.1 direct", "10.1.0.2 direct"))
        wait_for("an answer", self.site.ask)
        return self.site.active()

    def close_another_port(self, host):
        site = self.site
        site.sh(host, "nft 'table inet filter { chain in { type filter hook input priority 0;"
                        "tcp dport 81 drop; }; }'")
        wait_for("ATM's own table", lambda: "atm_screen" in site.sh(host, "nft list tables"))

    def assert_both_serve(self, asking, address=None):
        self.assertEqual({self.site.ask(asking, address) for _ in range(10)}, set(PAIR))

    def test_atms_are_servers_at_their_second_addresses(self):
        self.site.add_second_network()
        self.site.start_atms(balanced("10.9.0.100", "10.9.0.1 direct", "10.9.0.2 direct"))
        self.assert_both_serve("gateway", "10.9.0.100")

    def test_replies_follow_a_rule_about_their_source(self):
        site = self.site
        site.sh("client", "ip address add 10.2.0.9 dev lo;"
                          f"ip route add {VIP} dev eth0 src 10.2.0.9")
        for host in PAIR:
            site.sh(host, f"ip route add default via {site.address('client')} table 100;"
                          "ip route add 10.1.0.0/24 dev eth0 table 100;"
                          f"ip rule add from {VIP} lookup 100")
        site.sh("atm3", "ip route replace default via 10.1.0.252")
        site.spawn("atm3", "haproxy", "-db", "-n", "100", "-f", site.dir / "atm1" / "haproxy.cfg")
        site.start_atms(balanced(VIP, "10.1.0.3 nat source=10.1.0.50"))
        site.wait_for_server("atm1")

    def test_host_that_is_routed_through_the_active_atm(self):
        site = self.site
        # A veth would count as the link of a container, whose packets are masqueraded.
        site.sh("gateway", "ip address add 10.9.0.252/24 dev eth0")
        for host in PAIR:
            site.sh(host, "ip link add lan up link eth0 type macvlan;"
                          f"ip address add 10.9.0.{host[-1]}/24 dev lan;"
                          "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.arp_ignore=1")
        site.start_atms(balanced(VIP, "10.1.0.1 direct", "10.1.0.2 direct"), interfaces=["eth0"])
        site.sh("gateway", f"ip route add {VIP} via 10.9.0.{site.active()[-1]}")
        self.assert_both_serve("gateway")

    def test_reloads_of_the_firewall_break_no_connection(self):
        site = self.site
        active = self.start_farm(f"{VIP}/24 floating")
        self.close_another_port(active)
        saved = site.dir / "saved.nft"
        saved.write_text("flush ruleset\n" + site.sh(active, "nft list ruleset"))
        reloads = site.spawn(active, "sh", "-ec", "for n in 1 2 3 4 5; do sleep 2;"
                             f"nft flush ruleset; sleep 1; nft -f {saved}; done")
        with site.inside("client"), socket.create_connection((VIP, 80), 5) as held:
            # One long header, because HAProxy refuses a request with more than 101.
            held.sendall(b"GET / HTTP/1.0\r\nA: ")
            while reloads.poll() is None:
                self.assert_both_serve("client")
                held.sendall(b"b")
            held.sendall(b"\r\n\r\n")
            self.assertIn(b" 200 ", held.recv(100))
        self.assertEqual(reloads.returncode, 0)

    def test_a_busy_service_loses_no_syn_behind_a_firewall(self):
        self.close_another_port(self.start_farm())
        with self.site.inside("client"):
            for _ in range(400):
                # A lost SYN is repeated after a second.
                socket.create_connection((VIP, 80), 0.9).close()
                time.sleep(0.005)

    def test_a_rule_of_the_host_applies_to_balanced_packets(self):
        site = self.site
        active = self.start_farm()
        site.sh(active, "nft 'table inet filter { chain in { type filter hook input priority 0;"
                        f"ip saddr {site.address('client')} ip daddr {VIP} drop; }}; }}'")
        wait_for("its effect", lambda: not site.ask())
        self.assert_both_serve("gateway")
        self.assertEqual(site.ask(), "")
        site.wait_until_ok()
        site.sh(active, "nft delete table inet filter")
        self.assert_both_serve("client")

    def test_fail2ban_blocks_and_unblocks_a_client(self):
        site = self.site
        active, client = self.start_farm(), site.address("client")
        home, log = site.dir / "fail2ban", site.dir / "access.log"
        shutil.copytree("/etc/fail2ban", home, ignore=shutil.ignore_patterns("jail.d"))
        shutil.copy(ROOT / "packaging/fail2ban/atm.conf", home / "action.d")
        (home / "fail2ban.local").write_text(
            f"[Definition]\nsocket = {home}/socket\npidfile = {home}/pid\n"
            f"logtarget = {home}/log\ndbfile = None\n")
        (home / "jail.local").write_text(
            f"[nginx-http-auth]\nenabled = true\nbackend = polling\nlogpath = {log}\n"
            "ignoreself = false\nusedns = no\n"
            f'action = atm[name=nginx, atmctl={PROGRAMS}/atmctl, options="--timeout 20"]\n')
        line = (f'{time.strftime("%Y/%m/%d %X")} [error] 7#7: *1 user "root": password mismatch, '
                f'client: {client}, server: www, request: "GET / HTTP/1.1", host: "www"\n')
        log.touch()
        site.start(active, "fail2ban-server", "-f", "-c", home, "start")
        fail2ban = ("fail2ban-client", "-c", home)
        wait_for("the jail", lambda: run(*fail2ban, "status", "nginx-http-auth"))
        log.write_text(5 * line)
        wait_for("the block", lambda: "fail2ban nginx" in site.atmctl(active, "client", "blocked"))
        wait_for("its effect", lambda: not site.ask())
        self.assert_both_serve("gateway")
        run(*fail2ban, "unban", client)
        wait_for("service", site.ask)


if __name__ == "__main__":
    unittest.main()
