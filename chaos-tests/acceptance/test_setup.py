"""From bare Debian 12 hosts to a cluster with certificates, by the documents alone.

Run with `make acceptance ONLY=setup`.

The goal is the installation and one more command for each host, and one file in all.
"""

import re
import subprocess
import time
import unittest

from lab import Lab, read_blocks, read_tagged_blocks, wait_for
from machines import FILE, Machine, at_once, fetch

BEHIND_FIREWALLS = """
Services
  Service web tcp:80 http
EndServices
Servers
  Server serv1 10.1.0.11 tunnel
  Server serv2 10.1.0.12 tunnel
EndServers
ServerPool Farm
  AddServer serv1 web/1
  AddServer serv2 web/1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
EndAtmPool
VirtualHost 10.1.0.100
  AddServerPool Farm
EndVirtualHost
VirtualHost 10.1.0.80/24
EndVirtualHost
"""


class Operator:
    """Works on one host at a time, and counts the effort."""

    def __init__(self):
        self.commands, self.files, self.apt_seconds, self.began = 0, 0, 0, time.monotonic()

    def type(self, host, command):
        assert not re.search(r"[\n;&|]", command.strip()), f"more than one command: {command}"
        self.commands += 1
        before = time.monotonic()
        output = host.sh(command)
        if command.startswith("apt-get"):
            self.apt_seconds += time.monotonic() - before
        return output

    def write(self, host, path, text):
        self.files += 1
        host.path(path).write_text(text)

    def finish(self, what):
        print(f"\n{what}: {self.commands} commands, {self.files} file, "
              f"{time.monotonic() - self.began:.0f} s, of which apt took {self.apt_seconds:.0f} s")
        return self.commands, self.files


class Setup(unittest.TestCase):
    def boot(self, *names):
        self.lab = self.enterContext(Lab(None, "--no-daemons", "--gateway"))
        return [self.enterContext(Machine(self.lab, name)) for name in names]

    def start_web_servers(self, *names):
        for name in names:
            folder = self.lab.scratch / f"www-{name}"
            folder.mkdir()
            (folder / "index.html").write_text(name)
            self.lab.start(name, "python3", "-m", "http.server", "-d", folder, "80",
                           stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

    def expect_answers(self, address, *names):
        wait_for(f"answers from {names}",
                 lambda: {fetch(self.lab, address) for _ in range(9)} == set(names))

    def expect_role(self, host, role):
        """Waits for the role in the line `Status:` of systemctl."""
        command = "systemctl status atmd | grep Status:"
        wait_for(f"the role {role} on {host.name}",
                 lambda: self.assertRegex(host.sh(command), rf'(?i)"[^"]*\b{role}\b') is None,
                 ignoring=[AssertionError])

    def find_active(self, atms):
        address = atms[0].status()["active"]
        return next(atm for atm in atms if self.lab.address(atm.name) == address)

    def test_a_farm_of_three_atms_and_three_servers(self):
        hosts = self.boot("atm1", "atm2", "atm3", "serv1", "serv2", "serv3")
        atms, servers = hosts[:3], hosts[3:]
        self.start_web_servers("serv1", "serv2", "serv3")
        (install,) = read_blocks("how-to/install.md", "Install it")
        conf, session, *_ = read_blocks("how-to/install.md", "Start")
        init = re.match("# (.*)", session)[1]

        operator = Operator()
        for host in hosts:
            operator.type(host, install)
        operator.write(atms[0], f"/root/{init.split()[-1]}", conf)
        for_atms, for_servers = re.findall("atmctl join .*", operator.type(atms[0], init))
        for host in hosts[1:]:
            operator.type(host, for_atms if host in atms else for_servers)
        atms[0].sh("atmctl wait ok")
        self.expect_answers("10.1.0.100", "serv1", "serv2", "serv3")
        self.assertEqual(operator.finish("the farm"), (2 * len(hosts), 1))

        active = self.find_active(atms)
        for host in hosts:
            role = "active" if host is active else "backup" if host in atms else "server"
            self.expect_role(host, role)

        # Nothing more is needed to survive a power failure of all hosts.
        for host in hosts:
            host.cut_power()
        for host in hosts:
            host.boot()
        atms[0].sh("atmctl wait ok --for 2m")
        self.expect_answers("10.1.0.100", "serv1", "serv2", "serv3")

    def test_a_floating_address_for_two_haproxy_hosts(self):
        first, second = hosts = self.boot("atm1", "atm2")
        self.start_web_servers("serv1", "serv2")
        install, names = read_blocks("how-to/floating-address.md", "Install")
        addresses = dict(line.split()[::-1] for line in names.splitlines())

        def read_file(path):
            """Writes addresses in place of names, as the page allows, so /etc/hosts stays."""
            blocks = read_tagged_blocks("how-to/floating-haproxy.md")
            (text,) = (text for tags, text in blocks if tags.get("file") == path)
            name = r"(?<=AddAtm )\w+|\w+(?<!tcp)(?=:80)"
            return re.sub(name, lambda found: addresses[found[0]], text)

        at_once(hosts, "apt-get install --no-install-recommends haproxy")
        for host in hosts:
            host.path("/etc/haproxy/haproxy.cfg").write_text(read_file("/etc/haproxy/haproxy.cfg"))
            host.sh("systemctl restart haproxy")

        operator = Operator()
        for host in hosts:
            operator.type(host, install)
        operator.write(first, FILE, read_file(FILE))
        operator.type(second, re.search("atmctl join .*", operator.type(first, "atmctl init"))[0])
        first.sh("atmctl wait ok")
        self.expect_answers("10.1.0.80", "serv1", "serv2")
        self.assertEqual(operator.finish("the floating address"), (2 * len(hosts), 1))

        active = self.find_active(hosts)
        other = second if active is first else first
        active.sh("systemctl stop haproxy")
        self.expect_role(other, "active")
        self.expect_answers("10.1.0.80", "serv1", "serv2")
        active.sh("systemctl start haproxy; atmctl wait ok")
        self.expect_role(active, "backup")

        self.lab.fault("cut", other.name)
        other.cut_power()
        self.expect_role(active, "active")
        self.expect_answers("10.1.0.80", "serv1", "serv2")

    def start_behind_firewalls(self, prepare):
        """Sets up a pair with a tunnel farm and a floating address. The first ATM and server run
        ufw, and the others firewalld. Returns the hosts, and the warnings of `init` and `join`."""
        hosts = self.boot("atm1", "atm2", "serv1", "serv2")
        self.start_web_servers("serv1", "serv2")
        for host in hosts[:2]:
            self.lab.start(host.name, "python3", "-m", "http.server", "443", "-d",
                           self.lab.scratch / host.name.replace("atm", "www-serv"),
                           stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        install = "apt-get install --no-install-recommends ./atm_*.deb"
        at_once(hosts[0::2], f"{install} ufw; ufw --force enable")
        at_once(hosts[1::2], f"{install} dbus netbase firewalld; systemctl start dbus firewalld")
        for host in hosts[1::2]:
            wait_for("firewalld", lambda: host.sh("firewall-cmd --state"))
        prepare(*hosts)
        hosts[0].path(FILE).write_text(BEHIND_FIREWALLS)
        warnings, joins = [], ["atmctl init"]
        for host, join in zip(hosts, [0, 1, 2, 2]):
            command = f"{joins[join]} >output 2>&1"
            host.sh(f"({command}; echo $? >code) </dev/null >/dev/null 2>&1 &")
            wait_for(f"the certificate of {host.name}",
                     host.path("/etc/clusterserver/cluster.key").exists)
            wait_for("the start", lambda: host.sh("systemctl is-active atmd"))
            for remedy in re.findall("warning: .* run `(.*)`", host.sh("cat output")):
                warnings.append(host.name)
                host.sh(remedy)
            self.assertEqual(wait_for("the end", lambda: host.sh("cat code")), "0")
            joins += re.findall("atmctl join .*", host.sh("cat output"))
        return hosts, warnings

    def expect_failovers(self, atms):
        """Crashes each ATM in turn. The floating address shows which one is active."""
        for _ in atms:
            atms[0].sh("atmctl wait ok --for 2m")
            active = self.find_active(atms)
            other = next(atm for atm in atms if atm is not active)
            active.sh("systemctl kill --signal STOP atmd")
            self.expect_answers("10.1.0.80:443", other.name.replace("atm", "serv"))
            self.expect_answers("10.1.0.100", "serv1", "serv2")
            active.sh("systemctl kill --signal CONT atmd")
            wait_for("the return", lambda: self.find_active([active, other]) is other,
                     ignoring=[StopIteration])

    def test_the_firewall_page_works_with_ufw_firewalld_and_nftables(self):
        def follow_page(*hosts):
            for heading, pair in ("ufw", hosts[0::2]), ("firewalld", hosts[1::2]):
                for host, commands in zip(pair, read_blocks("how-to/firewall.md", heading)):
                    host.sh(commands)

        hosts, warnings = self.start_behind_firewalls(follow_page)
        self.assertEqual(warnings, [])
        self.expect_failovers(hosts[:2])

        at_once(hosts[0::2], "ufw disable")
        at_once(hosts[1::2], "systemctl stop firewalld")
        for tags, rules in read_tagged_blocks("how-to/firewall.md"):
            for host in (it for it in hosts if "nft" in tags and it.name in tags["host"]):
                host.path(tags["file"]).write_text(rules)
                host.sh(f"nft -f {tags['file']}")
        self.expect_failovers(hosts[:2])

    def test_init_and_join_say_what_is_blocked_and_their_advice_works(self):
        def open_services(*hosts):
            at_once(hosts[0::2], "ufw allow 80/tcp")
            at_once(hosts[1::2],
                    "firewall-cmd --permanent --add-service=http; firewall-cmd --reload")

        hosts, warnings = self.start_behind_firewalls(open_services)
        self.assertEqual(warnings, [host.name for host in hosts])
        hosts[0].sh("atmctl wait ok --for 2m")
        self.expect_answers("10.1.0.100", "serv1", "serv2")


if __name__ == "__main__":
    unittest.main()
