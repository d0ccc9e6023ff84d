"""The console of a cluster in which several ATMs forward, behind a router with BGP."""

import threading
import unittest

from browser import Browser
from lab import Lab, wait_for
from test_console import FLOWING, MailServer, keep_talking

CONF = """\
Services
  Service smtp tcp:25 smtpAgent
EndServices
Servers
  Server serv1 10.1.11.1 tunnel
  Server serv2 10.1.12.1 tunnel
EndServers
ServerPool Mail
  AddServer serv1 smtp/1
  AddServer serv2 smtp/1
EndServerPool
AtmPool ATMs
  AddAtm 10.1.1.1
  AddAtm 10.1.2.1
  AddAtm 10.1.3.1
  HeartBeatDelay 1
  MaxLostHeartbeats 3
EndAtmPool
VirtualHost all.example.org announce=bgp active=all
  Address 10.1.0.100
  AddAtmPool ATMs
  AddServerPool Mail
EndVirtualHost
VirtualHost one.example.org announce=bgp prefer=10.1.3.1
  Address 10.1.0.101
  AddAtmPool ATMs
  AddServerPool Mail
EndVirtualHost
"""


class Routed(unittest.TestCase):
    def test_shares_addresses_and_routes_follow_the_atms(self):
        lab = self.enterContext(Lab(CONF, "--routed"))
        for name in ("serv1", "serv2"):
            with lab.inside(name):
                server = self.enterContext(MailServer(("", 25), None))
            threading.Thread(target=server.serve_forever, daemon=True).start()
            self.addCleanup(server.shutdown)
        self.enterContext(lab.inside("client"))
        stop = threading.Event()
        self.addCleanup(stop.set)
        for _ in range(20):
            threading.Thread(target=keep_talking, args=("10.1.0.100", stop), daemon=True).start()
        page = self.enterContext(Browser(lab.scratch / "browser"))
        self.addCleanup(page.photograph, "routed-end")
        page.emulate()
        page.get(wait_for("a link", lambda: lab.atmctl("atm1", "console")).strip())

        for row in (1, 2, 3):
            page.expect(f"#atms tbody tr:nth-child({row})",
                        r"(?s)[1-9]\d? %.*10.1.0.100.*established.*10.1.0.100/32")
            page.expect(f"#lines [data-to='10.1.{row}.1']", FLOWING)
        page.expect("#atms tbody tr:nth-child(3)", r"(?s)10.1.0.101\s.*10.1.0.101/32")
        page.expect("#failover", "None since|took")
        page.photograph("routed")
        page.click("nav", "Connections")
        page.expect("#connection-list", r"established.*10.1.[123].1")
        page.click("nav", "Services")
        page.expect("[data-vip='10.1.0.101']", "on 10.1.3.1")

        lab.fault("kill", "atm3")
        page.expect("[data-vip='10.1.0.101']", r"on 10.1.[12].1\s+up")
        page.expect("[data-vip='10.1.0.100']", r"on 10.1.1.1, 10.1.2.1\s")
        page.click("nav", "Overview")
        page.expect("#atms tbody tr:nth-child(3)", "unreachable")
        self.assertEqual(page.script_errors(), [])


if __name__ == "__main__":
    unittest.main()
