"""The release package on each supported Debian, with that system's own kernel.

Run with `make acceptance ONLY=systems`.

$ATM_DEB names the package, and its architecture selects that of the systems. The results are in
docs/how-to/install.md.
"""

import json
import os
import re
import shutil
import unittest
from concurrent.futures import ThreadPoolExecutor

from lab import Lab, read_blocks, run, wait_for
from machines import at_once
from traffic import PORT, Traffic, find_owners, serve_echo, wait_for_move
from virtual_machines import PATIENCE, System, VirtualMachine

VIP, FLOATING, FLOATING6 = "10.1.0.100", "10.1.0.80", "fd00:10:1::80"
# An emulated host is slow, so all times are long.
CONF = f"""\
Services
  Service echo tcp:{PORT} none
EndServices
Servers
  Server serv1 10.1.0.11 direct
EndServers
ServerPool Farm fall=1
  AddServer serv1 echo/1
  CheckPortFrequency 10
  CheckPortTimeout 10
  CheckServerFrequency 30
  CheckServerTimeout 10
EndServerPool
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  HeartBeatDelay 1
  MaxLostHeartbeats 15
  Track program /bin/true interval=10 timeout=10
EndAtmPool
VirtualHost {VIP}
  AddServerPool Farm
EndVirtualHost
VirtualHost {FLOATING}/24
EndVirtualHost
VirtualHost {FLOATING6}/64
EndVirtualHost
"""


class Systems(unittest.TestCase):
    def test_debian_11(self):
        self.install_and_fail_over(11)

    def test_debian_12(self):
        self.install_and_fail_over(12)

    def test_debian_13(self):
        self.install_and_fail_over(13)

    def install_and_fail_over(self, release):
        package = os.environ["ATM_DEB"]
        system = System(release, run("dpkg-deb", "-f", package, "Architecture").stdout.strip())
        lab = self.enterContext(Lab(CONF, "--no-daemons", "--gateway"))
        hosts = first, second = self.boot(lab, system, package)
        at_once(hosts, read_blocks("how-to/install.md", "Install it")[0])
        started = first.sh(f"atmctl --timeout {PATIENCE} init --config pair.conf")
        second.sh(re.search("atmctl join .*", started)[0] + f" --timeout {PATIENCE}")
        wait_ok = "atmctl wait ok --for 3m"
        traffic = self.enterContext(Traffic(lab, VIP, held=2, pause=1))
        print(f"\n{system}: Linux {first.sh('uname -r')}\n{first.sh(f'{wait_ok}; atmctl status')}",
              flush=True)
        status = json.loads(first.sh("atmctl --output json status"))
        self.assertEqual(status["active"], "10.1.0.1")
        self.assertEqual(find_owners(lab, FLOATING), {first.mac})
        self.assertNotIn("fence", str(status["notices"]))
        self.assertEqual("forwards in user space" in str(status), release == 11)

        first.sh("atmctl switchover")
        self.assertEqual(wait_for_move(lab, FLOATING, first.mac), second.mac)
        wait_for("the addresses to leave", lambda: not self.list_floating(first))
        self.assertEqual(self.list_floating(second), [FLOATING, FLOATING6])
        traffic.wait_for_replies()
        first.sh(wait_ok)

        # The addresses are made permanent, so that only the fence can silence them.
        second.sh(f"pkill -STOP --exact atmd; ip address replace {FLOATING}/24 dev eth0")
        self.assertEqual(wait_for_move(lab, FLOATING, second.mac), first.mac)
        self.assertIn(FLOATING, self.list_floating(second))
        traffic.wait_for_replies()
        second.sh(f"ip address del {FLOATING}/24 dev eth0; pkill -CONT --exact atmd; {wait_ok}")

        active = json.loads(first.sh("atmctl --output json status"))["active"]
        dead, survivor = hosts if active == "10.1.0.1" else reversed(hosts)
        dead.cut_power()
        self.assertEqual(wait_for_move(lab, FLOATING, dead.mac), survivor.mac)
        traffic.wait_for_replies()

    def boot(self, lab, system, package):
        """Boots the two ATMs. The server and the gateway stay hosts of the lab."""
        files = lab.scratch / "files"
        files.mkdir()
        shutil.copy(package, files / "atm_given.deb")
        (files / "pair.conf").write_text(CONF)
        serve_echo(lab, "serv1")
        lab.run("serv1", "sh", "-ec", f"""
            sysctl net.ipv4.conf.all.arp_ignore=1 net.ipv4.conf.all.arp_announce=2
            ip address add {VIP} dev lo""")
        hosts = [self.enterContext(VirtualMachine(lab, name, system, files)) for name in lab.atms]
        with ThreadPoolExecutor() as pool:
            list(pool.map(VirtualMachine.wait_for_boot, hosts))
        for number, host in enumerate(hosts, 1):
            host.sh(f"ip address add fd00:10:1::{number}/64 dev eth0 nodad")
        return hosts

    @staticmethod
    def list_floating(host):
        shown = host.sh("ip -brief address show eth0")
        return [address for address in (FLOATING, FLOATING6) if f" {address}/" in shown]


if __name__ == "__main__":
    unittest.main()
