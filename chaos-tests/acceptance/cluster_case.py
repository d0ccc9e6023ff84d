"""A cluster that runs the package under systemd, with clients that notice a lost connection."""

import re
import unittest

from lab import Lab
from machines import FILE, Machine, at_once
from traffic import PORT, Traffic, serve_echo

VIP, FLOATING = "10.1.0.100", "10.1.0.80"


def configuration(atms):
    lines = "\n".join(f"  AddAtm 10.1.0.{n}" for n in range(1, atms + 1))
    return f"""\
Services
  Service echo tcp:{PORT} none
EndServices
Servers
  Server serv1 10.1.0.11 direct
  Server serv2 10.1.0.12 tunnel
EndServers
ServerPool Farm
  AddServer serv1 echo/1
  AddServer serv2 echo/1
EndServerPool
AtmPool ATMs
{lines}
EndAtmPool
VirtualHost {VIP}
  AddServerPool Farm
EndVirtualHost
VirtualHost {FLOATING}/24
EndVirtualHost
"""


class ClusterCase(unittest.TestCase):
    def boot(self, conf, package=None):
        """Boots the ATMs and the two servers of `conf`, and installs the package on them."""
        lab = self.lab = self.enterContext(Lab(conf, "--no-daemons", "--gateway"))
        self.atms, self.servers = (
            [self.enterContext(Machine(lab, name, package)) for name in names]
            for names in (lab.atms, ["serv1", "serv2"]))
        self.hosts = self.atms + self.servers
        at_once(self.hosts, "apt-get install --no-install-recommends ./*.deb")
        self.atms[0].path(FILE).write_text(conf)

    def start(self):
        """Starts the cluster, and then the clients."""
        first = self.atms[0]
        join_atm, join_server = re.findall("atmctl join .*", first.sh("atmctl init"))
        for atm in self.atms[1:]:
            atm.sh(join_atm)
        for server in self.servers:
            serve_echo(self.lab, server.name)
            server.sh(join_server)
        first.sh("atmctl wait ok")
        self.traffic = self.enterContext(Traffic(self.lab, VIP))

    def active_last(self):
        active = self.atms[0].status()["active"]
        return sorted(self.atms, key=lambda atm: self.lab.address(atm.name) == active)
