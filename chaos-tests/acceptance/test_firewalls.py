"""The package under systemd behind real firewalls, set up as docs/how-to/firewall.md says.

Run with `make acceptance ONLY=firewalls`.

The tests share a pair of ATMs and one server, and each installs its firewall on all three. The
server's firewall admits every balanced port, so a client that is refused was refused by an ATM.
"""

import json
import os
import re
import signal
import socket
import subprocess
import time
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

from lab import ROOT, Lab, read_blocks, read_tagged_blocks, wait_for
from machines import FILE, Machine, at_once
from traffic import Traffic

PAGE = "how-to/firewall.md"
VIPS = ("10.1.0.100", "fd00:10:1::100")
CONF = f"""\
Services
  Service web tcp:80 http
  Service echo tcp:443 connect scheduler=wrr
  Service closed tcp:81 connect
  Service datagrams udp:53 none
  Service closed-datagrams udp:54 none
EndServices
Servers
  Server serv1 10.1.0.11 tunnel
  Server six fd00:10:1::11 direct
EndServers
ServerPool Four
  AddServer serv1 web echo closed datagrams closed-datagrams
EndServerPool
ServerPool Six
  AddServer six web echo closed datagrams closed-datagrams
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
EndAtmPool
VirtualHost {VIPS[0]}
  AddServerPool Four
EndVirtualHost
VirtualHost {VIPS[1]}
  AddServerPool Six
EndVirtualHost
"""
# A UDP socket replies from the VIP only if it is bound to it. Option 15 is IP_FREEBIND.
ECHO = """
import socket, socketserver, sys, threading
class Tcp(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            self.wfile.write(line)
class Udp(socketserver.BaseRequestHandler):
    def handle(self):
        self.request[1].sendto(self.request[0], self.client_address)
def serve(kind, handler, address, port):
    kind.address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
    kind.request_queue_size = 128
    server = kind((address, port), handler, bind_and_activate=False)
    server.socket.setsockopt(socket.SOL_IP, 15, 1)
    server.server_bind()
    server.server_activate()
    threading.Thread(target=server.serve_forever).start()
for port in 443, 81, 7000:
    serve(socketserver.ThreadingTCPServer, Tcp, "::", port)
for vip in sys.argv[1:]:
    for port in 53, 54:
        serve(socketserver.UDPServer, Udp, vip, port)
threading.Event().wait()
"""
INSTALL = "apt-get install --no-install-recommends"
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
LEGACY_RULES = """
for program in iptables-legacy ip6tables-legacy; do
    $program -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
    $program -A INPUT -m conntrack --ctstate INVALID -j DROP
    for interface in lo atmchk0 atmvip0; do $program -A INPUT -i $interface -j ACCEPT; done
    for protocol in 1 58 4 41; do $program -A INPUT -p $protocol -j ACCEPT; done
    $program -A INPUT -p tcp -m multiport --dports {tcp} -j ACCEPT
    $program -A INPUT -p udp -m multiport --dports {udp} -j ACCEPT
    $program -P INPUT DROP
    $program -P FORWARD DROP
done"""
LEGACY_SAVE = "iptables-legacy-save >/etc/rules.v4; ip6tables-legacy-save >/etc/rules.v6"
LEGACY_FLUSH = ("for program in iptables-legacy ip6tables-legacy; do "
                "$program -P INPUT ACCEPT; $program -P FORWARD ACCEPT; $program -F; done")
# Debian's netfilter-persistent does the same, but cannot be installed beside ufw.
LEGACY_UNIT = f"""\
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=iptables-legacy-restore /etc/rules.v4
ExecStart=ip6tables-legacy-restore /etc/rules.v6
ExecReload=iptables-legacy-restore /etc/rules.v4
ExecReload=ip6tables-legacy-restore /etc/rules.v6
ExecStop=sh -c '{LEGACY_FLUSH.replace("$", "$$")}'
[Install]
WantedBy=multi-user.target
"""


class Port(NamedTuple):
    address: str
    number: int
    protocol: str

    def __str__(self) -> str:
        address = f"[{self.address}]" if ":" in self.address else self.address
        return f"{address}:{self.number}/{self.protocol}"


OPEN = {Port(vip, *port) for vip in VIPS for port in [(443, "tcp"), (53, "udp")]}
CLOSED = {Port(vip, *port) for vip in VIPS for port in [(81, "tcp"), (54, "udp")]}
# Programs on the hosts themselves, which show that a firewall is loaded at all.
OWN = {Port(f"{network}{host}", 7000, "tcp")
       for network in ("10.1.0.", "fd00:10:1::") for host in (1, 2, 11)}
ALL = OPEN | CLOSED | OWN


class Firewalls(unittest.TestCase):
    maxDiff = None
    lab: Lab
    atms: list[Machine]
    server: Machine
    hosts: list[Machine]

    @classmethod
    def setUpClass(cls) -> None:
        lab = cls.lab = cls.enterClassContext(Lab(CONF, "--no-daemons", "--gateway"))
        cls.hosts = [cls.enterClassContext(Machine(lab, name)) for name in (*lab.atms, "serv1")]
        *cls.atms, cls.server = cls.hosts
        at_once(cls.hosts, f"{INSTALL} ./atm_*.deb netbase")
        for host in cls.hosts:
            lab.start(host.name, "python3", "-c", ECHO, *VIPS * (host is cls.server), **QUIET)
        (lab.scratch / "www").mkdir()
        lab.start("serv1", "python3", "-m", "http.server", "-b", "::", "-d", lab.scratch / "www",
                  "80", **QUIET)
        cls.atms[0].path(FILE).write_text(CONF)
        joins = re.findall("atmctl join .*", cls.atms[0].sh("atmctl init"))
        for host, join in zip(cls.hosts[1:], joins, strict=True):
            host.sh(join)

    def setUp(self) -> None:
        self.expect_named(set())
        self.expect_served(ALL)

    def test_ufw(self) -> None:
        at_once(self.hosts, f"{INSTALL} ufw")
        self.addCleanup(at_once, self.hosts, "ufw --force reset; nft flush ruleset")
        on_atms, on_servers = read_blocks(PAGE, "ufw")
        at_once(self.atms, f"{on_atms}ufw allow 53/udp")
        self.server.sh(f"{on_servers}ufw allow 81/tcp; ufw allow 53,54/udp")
        at_once(self.hosts, "ufw --force enable; systemctl start ufw")
        self.check_firewall("ufw reload", "systemctl restart ufw")

        with self.subTest("the page's limit"):
            (limit,) = re.findall("`(ufw [^`]*limit [^`]*)`", (ROOT / "docs" / PAGE).read_text())
            at_once(self.atms, limit)
            self.assertEqual([self.fetch() for _ in range(8)], [True] * 5 + [False] * 3)
            self.assertTrue(self.fetch("gateway"))
            self.expect_named(CLOSED)

    def test_firewalld(self) -> None:
        at_once(self.hosts, f"{INSTALL} dbus firewalld; systemctl start dbus firewalld")
        self.addCleanup(at_once, self.hosts, "systemctl disable --now firewalld")
        on_atms, on_servers = read_blocks(PAGE, "firewalld")
        (setting,) = re.findall(r"`(IPv6_rpfilter=\w+)`", (ROOT / "docs" / PAGE).read_text())
        self.server.sh(f"sed -i '/^IPv6_rpfilter/c {setting}' /etc/firewalld/firewalld.conf")
        at_once(self.atms, f"{on_atms}firewall-cmd --add-port=53/udp")
        self.server.sh(f"{on_servers}firewall-cmd --add-port=81/tcp --add-port=53-54/udp")
        self.check_firewall("firewall-cmd --runtime-to-permanent", "firewall-cmd --reload",
                            "systemctl restart firewalld; firewall-cmd --state")

    def test_nftables(self) -> None:
        self.start_nftables()
        self.check_firewall("systemctl reload nftables", "systemctl restart nftables",
                            "nft list ruleset > /etc/nftables.conf", "systemctl reload nftables",
                            "systemctl restart nftables")

    def test_iptables_legacy(self) -> None:
        at_once(self.hosts, f"{INSTALL} iptables")
        for host in self.hosts:
            host.path("/etc/systemd/system/rules.service").write_text(LEGACY_UNIT)
        self.addCleanup(at_once, self.hosts, "systemctl disable --now rules")
        at_once(self.atms, LEGACY_RULES.format(tcp="80,443,7410", udp="53"))
        self.server.sh(LEGACY_RULES.format(tcp="80,443,81", udp="53,54"))
        at_once(self.hosts, f"{LEGACY_SAVE}; systemctl enable --now rules")
        self.check_firewall(LEGACY_SAVE, "systemctl reload rules", "systemctl restart rules")

    def test_a_mark_from_prerouting_counts_in_the_input_chain(self) -> None:
        self.start_nftables()
        at_once(self.atms, """nft 'table inet filter { chain marks {
                type filter hook prerouting priority mangle
                tcp dport 81 meta mark set 1
                udp dport 53 meta mark set meta mark | 0x8000; }; }'
            nft 'insert rule inet filter input meta mark 1 accept'
            nft 'insert rule inet filter input meta mark & 0x8000 != 0 drop'""")
        self.expect_served({port for port in OPEN | CLOSED if port.protocol == "tcp"})

    def test_the_rate_limit_refuses_only_the_hasty_client(self) -> None:
        self.start_nftables()
        limit, hurry, remove = read_blocks(PAGE, "Limit each client's rate")
        at_once(self.atms, limit)
        self.assertEqual([self.fetch() for _ in range(10)], [True] * 10)
        hurry = hurry.replace("http://www/", f"--noproxy '*' http://{VIPS[0]}/")
        self.assertEqual(self.lab.run("client", "sh", "-c", hurry, check=False).returncode, 7)
        self.assertTrue(self.fetch("gateway"))
        wait_for("the client's next turn", self.fetch, 5)
        self.expect_named(CLOSED)
        at_once(self.atms, remove)
        self.lab.run("client", "sh", "-c", hurry)

    def test_the_stock_action_of_fail2ban_bans_a_client(self) -> None:
        """No other firewall is loaded, so the first chain appears with the ban."""
        jail = read_blocks(PAGE, "Ban clients with fail2ban")[0]
        (log,) = re.findall("logpath = (.*)", jail)
        client = self.lab.address("client")
        at_once(self.atms, f"""{INSTALL} fail2ban; systemctl stop fail2ban
            install -D /dev/null {log}; rm /etc/fail2ban/jail.d/defaults-debian.conf""")
        self.addCleanup(at_once, self.atms, "systemctl disable --now fail2ban; nft flush ruleset")
        for atm in self.atms:
            atm.append("/etc/fail2ban/jail.local", jail)
            atm.append("/etc/hosts", f"127.0.1.1 {atm.name}\n")
        at_once(self.atms, "systemctl start fail2ban")
        wait_for("the jail", lambda: at_once(self.atms, "fail2ban-client status nginx-http-auth"))
        self.assertTrue(self.fetch())
        now = self.atms[0].sh("date '+%Y/%m/%d %T'")
        line = (f'{now} [error] 7#7: *1 user "root": password mismatch, client: {client}, '
                'server: www, request: "GET / HTTP/1.1", host: "www"\n')
        for atm in self.atms:
            atm.append(log, 5 * line)
        wait_for("the ban", lambda: not self.fetch())
        self.assertTrue(self.fetch("gateway"))
        self.assertFalse(self.fetch())
        self.expect_served(ALL)
        self.expect_named(set())
        at_once(self.atms, f"fail2ban-client unban {client}")
        self.assertTrue(self.fetch())

    def start_nftables(self) -> None:
        self.addCleanup(at_once, self.hosts, "systemctl disable --now nftables")
        for host in self.hosts:
            (rules,) = (text for tags, text in read_tagged_blocks(PAGE)
                        if "nft" in tags and host.name in tags["host"])
            more = ["udp dport 53"] + ["udp dport 54", "tcp dport 81"] * (host is self.server)
            rules += "".join(f"add rule inet filter input {match} accept\n" for match in more)
            host.path("/etc/nftables.conf").write_text(rules)
        at_once(self.hosts, read_blocks(PAGE, "Load and check")[0] + "systemctl start nftables")
        self.expect_named(CLOSED)

    def check_firewall(self, *commands: str) -> None:
        """Checks the ports now, after each of the commands, and after a reboot."""
        with self.subTest("the status"):
            self.expect_named(CLOSED)
        with self.subTest("as set up"):
            self.expect_served(OPEN)
        with self.subTest("the kernel's notes pass without a rule"):
            before, port = self.count_offloaded(), Port(VIPS[0], 443, "tcp")
            wait_for("the fast path", lambda: self.is_served(port)
                     and self.count_offloaded() > before + 10)
        for command in commands:
            with self.subTest(command):
                with self.unbroken_traffic():
                    at_once(self.hosts, command)
                self.expect_served(OPEN)
        with self.subTest("a reboot"):
            self.reboot()
            self.expect_served(OPEN)
            self.expect_named(CLOSED)

    @contextmanager
    def unbroken_traffic(self) -> Iterator[None]:
        with (Traffic(self.lab, VIPS[0], held=2, port=443) as four,
              Traffic(self.lab, VIPS[1], held=2, port=443) as six):
            yield
            # atmd reacts to the change a little later, and that must break nothing either.
            time.sleep(2)
            four.wait_for_replies()
            six.wait_for_replies()

    def reboot(self) -> None:
        for host in self.hosts:
            os.kill(host.pid, signal.SIGRTMIN + 4)  # poweroff.target, see systemd(1)
        for host in self.hosts:
            host.process.wait(120)
            # Unlike a kernel, the lab's network namespace outlives the host.
            self.lab.run(host.name, "nft", "flush", "ruleset")
        with ThreadPoolExecutor() as pool:
            list(pool.map(Machine.boot, self.hosts))
        # firewalld's unit counts as started before its rules are loaded.
        loaded = "! systemctl is-enabled firewalld || firewall-cmd --state"
        wait_for("firewalld", lambda: at_once(self.hosts, loaded))

    def is_served(self, port: Port) -> bool:
        family = socket.AF_INET6 if ":" in port.address else socket.AF_INET
        kind = socket.SOCK_STREAM if port.protocol == "tcp" else socket.SOCK_DGRAM
        with self.lab.inside("client"), socket.socket(family, kind) as client:
            client.settimeout(2)
            try:
                client.connect((port.address, port.number))
                client.send(b"hello\n")
                return client.recv(100) == b"hello\n"
            except OSError:
                return False

    def fetch(self, client: str = "client") -> bool:
        argv = "curl", "-fs", "--noproxy", "*", "-m", "5", VIPS[0]
        return self.lab.run(client, *argv, check=False).returncode == 0

    def expect_served(self, expected: set[Port]) -> None:
        """Waits until the expected ports are served. No other may be served meanwhile."""

        def find_missing() -> list[str]:
            with ThreadPoolExecutor(len(ALL)) as pool:
                replies = zip(ALL, pool.map(self.is_served, ALL), strict=True)
                served = {port for port, has_replied in replies if has_replied}
            self.assertEqual(sorted(map(str, served - expected)), [], "the firewall is bypassed")
            return sorted(map(str, expected - served))

        deadline = time.monotonic() + 60
        while (missing := find_missing()) and time.monotonic() < deadline:
            time.sleep(0.5)
        self.assertEqual(missing, [], self.describe_cluster())

    def expect_named(self, closed: set[Port]) -> None:
        """Waits until the status calls exactly these ports closed, on both ATMs."""
        expected = {(self.lab.address(atm.name), str(port)) for atm in self.atms for port in closed}

        def is_named() -> bool:
            status = self.describe_cluster()
            lines = re.findall(r"(\S+) cannot serve (.*): its firewall admits no client", status)
            named = {(atm, port) for atm, ports in lines for port in ports.split(", ")}
            self.assertEqual(named, expected, status)
            return True

        # An ATM tries its firewall at least once a minute.
        wait_for("the status", is_named, 90, [AssertionError])

    def count_offloaded(self) -> int:
        replies = map(json.loads, at_once(self.atms, "atmctl --output json counters"))
        return sum(int(reply["counters"].get("connection-offloaded", 0)) for reply in replies)

    def describe_cluster(self) -> str:
        return self.atms[0].sh("atmctl status 2>&1 || :")


if __name__ == "__main__":
    unittest.main()
