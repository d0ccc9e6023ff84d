"""The console and the status of a pair that only has a floating address."""

import socket
import unittest

from browser import Browser
from lab import Lab, wait_for

CONF = """\
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  Track port tcp:80
EndAtmPool
VirtualHost 10.1.0.100/24 ports=tcp:80
EndVirtualHost
"""


class Pair(unittest.TestCase):
    def test_overview_has_addresses_owners_ports_checks_and_moves(self):
        lab = self.enterContext(Lab(CONF, "--gateway"))
        listeners = {}
        for name in lab.atms:
            with lab.inside(name):
                listeners[name] = self.enterContext(socket.create_server(("", 80), backlog=4096))
        self.enterContext(lab.inside("client"))
        page = self.enterContext(Browser(lab.scratch / "browser"))
        self.addCleanup(page.photograph, "pair-end")
        page.emulate()
        page.get(wait_for("a link", lambda: lab.atmctl("atm1", "console")).strip())

        page.expect("#summary", r"(?s)ATMs up\s+2 of 2\s+Addresses up\s+1 of 1")
        page.expect("#addresses", r"(?s)10.1.0.100/24\s+up\s+10.1.0.[12]\s+tcp 80 verified")
        page.expect("#checks", r"(?s)tcp:80\s+up.*tcp:80\s+up")
        page.expect("nav", r"^Overview\s+Events\s+Configuration$")
        page.photograph("pair")
        page.click("#summary", "Switch over")
        page.expect("dialog", r"(?s)^(?!.*are kept).*must reconnect to 10.1.0.100")
        page.click("dialog", "Cancel")
        status = lab.atmctl("atm1", "status")
        self.assertIn("tcp:80 up", status)
        self.assertNotIn("Connections:", status)

        listeners["atm1"].close()
        page.expect("#checks tbody tr:nth-child(1)", r"(?s)fault.*tcp:80\s+down")
        page.expect("#addresses", r"(?s)10.1.0.2\s+tcp 80")
        page.expect("#moves", r"switchover\s+10.1.0.1 to 10.1.0.2")
        self.assertEqual(page.script_errors(), [])


if __name__ == "__main__":
    unittest.main()
