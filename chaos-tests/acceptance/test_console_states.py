"""The console, `atmctl status` and the metrics tell the same in each state of a cluster."""

import itertools
import json
import os
import re
import socket
import struct
import threading
import unittest
from unittest import mock

from browser import Browser
from lab import PROGRAMS, Lab, wait_for
from test_console import CONF as FARM
from test_console import SERVERS, VIEWS, MailServer
from test_console_pair import CONF as PAIR

VIP = "10.1.0.100"


class States(unittest.TestCase):
    def open_console(self, host):
        """Shows the page of `host`, which also answers the commands and the scrapes."""
        self.host = host
        self.page.get(wait_for("a link", lambda: self.lab.atmctl(host, "console")).strip())
        self.page.expect("#who", "root")

    def start_browser(self):
        self.enterContext(self.lab.inside("client"))
        self.page = self.enterContext(Browser(self.lab.scratch / "browser"))
        self.addCleanup(lambda: self.assertEqual(self.page.script_errors(), []))
        self.addCleanup(self.page.photograph, self._testMethodName)
        self.page.emulate()

    def printed(self, *argv):
        return self.lab.run(self.host, "atmctl", *argv, check=False).stdout

    def metrics(self):
        return self.lab.run(self.host, "curl", "-sf", "127.0.0.1:9410/metrics").stdout

    def agree(self, kind, name, state, selector):
        """Waits until the page, the terminal and the metrics all show this state."""
        command = ("server", "list") if kind == "server" else ("status",)
        row = rf"(?m)^(?=.*{re.escape(name)}[ /]).*  {state}(  |$)"
        self.page.expect(f"{selector} .badge", rf"^{state}(\n|$)")
        wait_for(f"{state} in {command}", lambda: re.search(row, self.printed(*command)))
        series = f'atm_{kind}_state{{{kind}="{name}",state="{state}"}} 1'
        wait_for(series, lambda: series in self.metrics())

    def agree_on_headline(self, code, headline):
        self.page.expect("#summary h1", f"^{headline}$")
        wait_for(headline, lambda: self.printed("status").startswith(f"{headline}\n"))
        wait_for("atm_status", lambda: f"\natm_status {code}\n" in self.metrics())

    def moves(self):
        return json.loads(self.printed("status", "--all", "-o", "json"))["history"]["moves"]

    def check_layout(self, name, views):
        for width, view in itertools.product((360, 1024, 1280, 1920), views):
            with self.subTest(width=width, view=view):
                self.page.emulate(width)
                self.page.click("nav", view)
                self.page.expect("nav [aria-current=page]", view)
                self.page.photograph(f"{name}-{view.lower()}-{width}")
                self.assertEqual(self.page.broken_words(), [])
                self.assertEqual(self.page.find("html").get_property("scrollWidth"), width)
        self.page.emulate()
        self.page.click("nav", "Overview")


class Pair(States):
    def setUp(self):
        self.lab = lab = self.enterContext(Lab(PAIR, "--gateway"))
        self.listeners = []
        for name in lab.atms:
            with lab.inside(name):
                self.listeners.append(
                    self.enterContext(socket.create_server(("", 80), backlog=4096)))
        self.start_browser()
        wait_for("an OK", lambda: lab.status()["assessment"]["level"] == "ok")
        self.active = lab.active()
        self.backup = next(atm for atm in lab.atms if atm != self.active)
        self.open_console(self.backup)
        self.agree("address", VIP, "up", "#addresses")

    def await_reunion(self):
        wait_for("an OK", lambda: self.lab.status(self.host)["assessment"]["level"] == "ok")
        self.agree_on_headline(0, "OK: every address has an owner, and any one ATM may fail")

    def test_only_a_change_of_the_active_atm_is_a_failover(self):
        lab, page = self.lab, self.page
        before = len(self.moves())
        if before == 0:
            page.expect("#failover", "None since")
        lab.fault("kill", self.active)
        took = page.expect("#failover", r"Last failover\s+\S+ · took [\d.]+ m?s")[0]
        page.expect("#checks", r"unreachable\s+unknown")
        phase = re.compile(r'atm_failover_phase_seconds{phase="election"} \S+')
        election = phase.search(self.metrics())[0]

        lab.fault("restart", self.active)
        self.await_reunion()
        lab.fault("block-peer-port", self.active)
        page.expect("#summary", "serves alone")
        lab.fault("heal", self.active)
        self.await_reunion()
        page.expect("#failover", re.escape(took))
        self.assertIn(election, self.metrics())

        lab.atmctl(self.backup, "switchover")
        page.expect("#failover", "Last switchover")
        page.expect("#moves", r"(?s)switchover.*failover")
        self.assertEqual([it["kind"] for it in self.moves()[before:]], ["failover", "switchover"])
        self.assertEqual(len(page.texts("#moves li")), before + 2)
        # The failover and its outage are recorded at the same moment, in either order.
        rows = re.findall(r"(?m)^\S+Z +(\S+)", self.printed("status").split("PAST MOVES")[1])
        self.assertEqual([it for it in rows if it != "outage"][before:], ["failover", "switchover"])
        self.check_layout("pair", ("Overview", "Events", "Configuration"))
        page.click("nav", "Events")
        page.find("#filter").send_keys("failover")
        page.expect("#event-list", rf"failover\s+{lab.address(self.active)} to")

    def test_address_is_down_without_a_program_on_either_host(self):
        for listener in self.listeners:
            listener.close()
        self.agree("address", VIP, "down", "#addresses")
        self.agree_on_headline(2, "CRITICAL: some clients are not served")
        self.page.expect("#summary", r"Addresses up\s+0 of 1")
        self.assertNotIn("`", self.page.texts("main")[0])

    def test_backup_that_is_cut_off_knows_no_owner(self):
        self.lab.fault("block-peer-port", self.backup)
        self.agree("address", VIP, "unknown", "#addresses")
        self.page.expect("#summary", "cannot tell whether clients are served")
        self.assertNotIn("No ATM has", self.page.texts("main")[0])
        socket.create_connection((VIP, 80), 5).close()


class Farm(States):
    def setUp(self):
        self.lab = lab = self.enterContext(Lab(FARM))
        for name in SERVERS:
            with lab.inside(name):
                server = self.enterContext(MailServer(("", 25), None))
            threading.Thread(target=server.serve_forever, daemon=True).start()
            self.addCleanup(server.shutdown)
        self.server = server
        self.start_browser()
        self.active = lab.active()
        self.backup = next(atm for atm in lab.atms if atm != self.active)
        self.open_console(self.backup)
        self.page.expect("#summary", r"(?s)3 of 3.*3 of 3")

    def apply(self, text):
        self.lab.run(self.host, "atmctl", "config", "apply", "--force", "-", input=text)

    def submit(self, server, verb):
        self.page.click(f"#server-{server}", verb)
        self.page.click("dialog", verb)

    def test_server_leaves_its_pool_is_drained_and_returns(self):
        page = self.page
        for _ in range(8):
            self.enterContext(socket.create_connection((VIP, 25), 5)).recv(100)
        self.apply(FARM.replace("  AddServer serv1 smtp/2\n", ""))
        page.expect("#summary", r"Servers up\s+2 of 2")
        page.click("nav", "Servers")
        self.agree("server", "serv1", "removed", "#server-serv1")
        self.assertNotIn("Weight", page.texts("#server-serv1 button"))

        spare = FARM.replace("EndServers", "  Server spare 10.1.0.14 tunnel noping\nEndServers")
        self.apply(spare)
        self.agree("server", "spare", "unused", "#server-spare")
        self.submit("spare", "Drain")
        self.agree("server", "spare", "draining", "#server-spare")
        self.submit("spare", "Enable")
        self.agree("server", "spare", "unused", "#server-spare")

    def test_new_server_has_no_outage_and_a_failed_one_has_one(self):
        page = self.page
        self.apply(FARM.replace("serv3", "new3"))
        page.click("nav", "Servers")
        self.agree("server", "new3", "up", "#server-new3")
        wait_for("its first verdict", lambda: re.search("service-up.*new3", self.printed("events")))
        page.refresh()
        page.expect("#server-new3", "no outage recorded")

        self.server.greeting = "421 busy"
        self.agree("server", "new3", "down", "#server-new3")
        page.click("nav", "Overview")
        self.agree("address", VIP, "degraded", "[id^=vip-]")
        self.agree_on_headline(1, "WARNING: clients are served, but something needs attention")
        self.server.greeting = MailServer.greeting
        page.click("nav", "Servers")
        page.expect("#server-new3", r"(?s)\bup\b.*\b1 outage,")

    def test_search_takes_a_state_for_that_of_the_service_beside_it(self):
        both = FARM.replace("EndServices", "  Service app tcp:80 none\nEndServices")
        self.apply(both.replace("serv3 smtp/1", "serv3 smtp/1 app/1"))
        self.server.greeting = "421 busy"
        self.page.click("nav", "Servers")
        self.page.find("#servers-search").send_keys("smtp down")
        self.page.expect("#server-list", r"^\s*serv3\s+partly")
        self.page.find("#servers-search").clear()
        self.page.find("#servers-search").send_keys("app down")
        self.page.expect("#server-list", "No server matches")

    def test_last_server_is_drained_only_by_force(self):
        page = self.page
        self.lab.atmctl(self.host, "server", "drain", "serv1", "serv2")
        page.click("nav", "Servers")
        page.expect("#server-serv2", "draining")
        self.submit("serv3", "Drain")
        page.expect("dialog [role=alert]", "--force")
        page.find("dialog [name=force]").click()
        page.click("dialog", "Drain")
        page.click("nav", "Overview")
        self.agree("address", VIP, "no-server", "[id^=vip-]")

    def test_backup_that_is_cut_off_knows_no_state_and_no_count(self):
        connection = self.enterContext(socket.create_connection((VIP, 25), 5))
        connection.recv(100)
        self.lab.fault("cut-peers", self.backup)
        self.agree("address", VIP, "unknown", "[id^=vip-]")
        self.agree("server", "serv1", "unknown", "#to-serv1")
        self.agree_on_headline(
            2, "CRITICAL: this ATM is cut off, and cannot tell whether clients are served")
        self.page.expect("#summary", r"Connections\s+unknown")
        self.assertRegex(self.printed("status"), r"Connections: +unknown")
        self.assertNotIn("0 connections", self.page.texts("main")[0])
        connection.sendall(b"NOOP\r\n")
        self.assertEqual(connection.recv(100), b"250 ok\r\n")

    def test_page_of_a_dead_atm_links_to_the_others(self):
        self.lab.fault("kill", self.backup)
        self.page.click("#contact", self.active)
        self.page.expect("#sign-in", "atmctl console")
        self.assertIn(f"//{self.lab.address(self.active)}:910/", self.page.current_url)

    def test_login_expires_after_twelve_hours(self):
        # The words are those of chaos-tests/faulty-clock/src/control.rs.
        control, magic, monotonic_ahead = self.lab.scratch / "clock", 0x4154_4D43_4C4F_4331, 9
        control.write_bytes(struct.pack("Q", magic).ljust(4096, b"\0"))
        faked = {"LD_PRELOAD": str(PROGRAMS / "libfaulty_clock.so"),
                 "FAULTY_CLOCK_CONTROL": str(control)}
        with mock.patch.dict(os.environ, faked):
            self.lab.fault("restart", self.backup)
        self.page.expect("#sign-in", "session has ended")
        self.open_console(self.backup)

        def advance_to(hours):
            with control.open("r+b") as file:
                file.seek(8 * monotonic_ahead)
                file.write(struct.pack("Q", int(hours * 3600e9)))

        advance_to(11.9)
        self.page.refresh()
        self.page.expect("#summary", "is active")
        advance_to(12.1)
        self.page.expect("#sign-in", "session has ended")
        self.assertEqual(self.page.texts("#summary button:enabled"), [])

    def test_views_of_200_servers_fit_each_width(self):
        apps = range(197)
        servers = "".join(f"Server app{n} 10.1.100.{n + 1} tunnel noping\n" for n in apps)
        pool = "ServerPool Apps\n" + "".join(f"AddServer app{n} app/1\n" for n in apps)
        text = FARM.replace("EndServices", "Service app tcp:80 none\nEndServices")
        text = text.replace("EndServers\n", f"{servers}EndServers\n{pool}EndServerPool\n")
        self.apply(text.replace("EndVirtualHost", "AddServerPool Apps\nEndVirtualHost"))
        self.server.greeting = "421 busy"
        self.page.expect("#summary", "199 of 200")
        self.check_layout("large", VIEWS)


if __name__ == "__main__":
    unittest.main()
