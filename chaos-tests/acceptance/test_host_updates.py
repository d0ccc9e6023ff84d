"""A pair under traffic, while other packages are updated on all hosts.

Run with `make acceptance ONLY=package`.

Automatic updates restart system services on many hosts at the same time. Users of other products
have reported outages after most of the commands below.
"""

import re
import socket
import unittest

from cluster_case import FLOATING, VIP, ClusterCase, configuration
from lab import wait_for
from machines import at_once, list_programs
from traffic import PORT, find_owners

CONF = configuration(2).replace("EndAtmPool", """\
  Track program /bin/true
EndAtmPool""").replace(f"{FLOATING}/24", f"""{FLOATING}/24
  Route 192.0.2.0/24 via 10.1.0.252 dev eth0 src {FLOATING} table 100
  Rule from {FLOATING} table 100""")
NETWORK = """\
[Match]
Name=eth0
[Network]
Address={address}/24
Gateway=10.1.0.252
"""
UPDATES = [
    # https://github.com/acassen/keepalived/issues/836
    # https://github.com/acassen/keepalived/issues/1385
    "systemctl restart systemd-networkd",
    # `netplan apply` does this.
    # https://github.com/deckhouse/deckhouse/issues/5709
    "networkctl reconfigure eth0",
    # https://github.com/cilium/cilium/issues/10645
    "echo 'net.ipv4.conf.*.rp_filter = 2' > /etc/sysctl.d/rp.conf; sysctl -p /etc/sysctl.d/rp.conf",
    # https://github.com/hashicorp/consul/issues/2404
    "systemctl restart systemd-journald",
    # https://github.com/kubernetes/kubernetes/issues/69161
    "pkill -KILL --exact systemd-journal",
    # https://github.com/kubernetes/kubernetes/issues/100328
    "systemctl restart dbus",
    "systemctl daemon-reexec",
    # Debian's nftables.conf begins with `flush ruleset`.
    "systemctl restart nftables",
    # In a large upgrade, dpkg replaces the programs long before it restarts atmd.
    # https://github.com/rjwalters/loom/issues/6471
    "dpkg --unpack atm_*.deb",
]


class HostUpdates(ClusterCase):
    maxDiff = None

    def test_no_update_breaks_a_connection_or_the_next_switchover(self):
        self.boot(CONF)
        for host in self.hosts:
            network = NETWORK.format(address=self.lab.address(host.name))
            host.append("/etc/systemd/network/lan.network", network)
            host.sh("ip address flush eth0; ip link set eth0 down")
        at_once(self.hosts, "apt-get install dbus; systemctl start dbus systemd-networkd nftables")
        self.wait_for_networkd()
        self.start()
        for atm in self.atms:
            self.assertEqual(list_programs(self.lab, atm.name), {"atm_fence", "atm_guard"})
        for update in UPDATES:
            with self.subTest(update):
                self.survive(update)

    def survive(self, update):
        backup, active = self.active_last()
        before = self.describe_hosts()
        self.traffic.lost, self.traffic.longest_wait = [], 0
        at_once(self.hosts, update)
        self.wait_for_networkd()
        wait_for("the repair", lambda: self.assertEqual(self.describe_hosts(), before) or True,
                 ignoring=[AssertionError])
        self.expect_service()
        print(f"\n{update}: clients waited up to {self.traffic.longest_wait:.2f} s", end=" ")

        log = backup.log()
        active.sh("atmctl switchover")
        wait_for("the route", lambda: backup.sh("ip route show table 100"))
        wait_for("a new line in the journal", lambda: backup.log() != log)
        self.expect_service()

    def wait_for_networkd(self):
        at_once(self.hosts, "/lib/systemd/systemd-networkd-wait-online --interface eth0")

    def describe_hosts(self):
        """Returns the process of each daemon, and all that it has added to the host's network."""
        described = at_once(self.hosts, """
            systemctl show --property MainPID atmd
            ip -4 -brief address; ip -4 rule; ip -4 route show table all | grep -v 'table 7415'
            nft list tables""")
        # The metric of a route in table 7418 is the ID of a program, which may be loaded anew.
        return sorted(f"{host.name}: " + re.sub(r"(table 7418 .*)metric \d+", r"\1", line)
                      for host, text in zip(self.hosts, described)
                      for line in [*text.splitlines(), *list_programs(self.lab, host.name)])

    def expect_service(self):
        self.atms[0].sh("atmctl wait ok")
        self.traffic.wait_for_replies()
        for address in VIP, FLOATING:
            wait_for(f"one owner of {address}", lambda: len(find_owners(self.lab, address)) == 1)
        for host in self.hosts:
            with self.lab.inside(host.name):
                socket.create_connection((VIP, PORT), 30).close()


if __name__ == "__main__":
    unittest.main()
