"""The console in a real Chromium, against a lab with traffic.

Screenshots and the logs of the ATMs go to target/console.
"""

import contextlib
import itertools
import random
import re
import shutil
import socket
import socketserver
import threading
import unittest

from selenium.common.exceptions import WebDriverException
from selenium.webdriver import Keys

from browser import SCREENSHOTS, Browser
from lab import PROGRAMS, Lab, read_blocks, run, wait_for

PAGE = "how-to/console.md"

CONF = """\
Services
  Service smtp tcp:25 smtpAgent
EndServices

Servers
  Server serv1 10.1.0.11 tunnel
  Server serv2 10.1.0.12 tunnel
  Server serv3 10.1.0.13 tunnel
EndServers

ServerPool Mail fall=1
  AddServer serv1 smtp/2
  AddServer serv2 smtp/1
  AddServer serv3 smtp/1
  CheckPortFrequency 2
  CheckPortTimeout 2
  CheckServerFrequency 30
  CheckServerTimeout 10
EndServerPool

AtmPool ATMs
  AddAtm atm1
  AddAtm atm2
  AddAtm atm3
  HeartBeatDelay 1
  MaxLostHeartbeats 3
EndAtmPool

VirtualHost mail.example.org
  Address 10.1.0.100
  AddAtmPool ATMs
  AddServerPool Mail
EndVirtualHost
"""
SERVERS = ("serv1", "serv2", "serv3")
VIEWS = ("Overview", "Services", "Servers", "Connections", "Events", "Configuration")
MARKUP = "<img src=x onerror=alert>"
ACTIONS = ".bar :not(#connection-pages) > button:not(.toggle), #summary button"
FLOWING = r"^[1-9][\d.K]*/s"


class MailServer(socketserver.ThreadingTCPServer):
    """A minimal SMTP server for the health check. Changing the greeting fails the check."""

    daemon_threads = True
    greeting = "220 ready"

    def finish_request(self, request, _):
        with contextlib.suppress(OSError), request.makefile("rb") as lines:
            request.sendall(f"{self.greeting}\r\n".encode())
            for line in lines:
                request.sendall(b"221 bye\r\n" if line.startswith(b"QUIT") else b"250 ok\r\n")


def keep_talking(vip, stop):
    """One client: connects, talks for a few seconds, pauses, and begins again."""
    while not stop.wait(random.uniform(0, 2)):
        with contextlib.suppress(OSError), socket.create_connection((vip, 25), 10) as connection:
            for _ in range(random.randrange(5, 25)):
                connection.recv(1000)
                stop.wait(0.2)
                connection.sendall(b"NOOP\r\n")
            connection.recv(1000)


class Console(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.lab = lab = cls.enterClassContext(Lab(CONF))
        wait_for("a group", lambda: all(atm["applied_index"] for atm in lab.status()["atms"]))
        lab.active()
        run(PROGRAMS / "atmctl", "pki", "init", cwd=lab.scratch)
        for atm in lab.atms:
            shutil.copy(lab.scratch / "cluster.key", lab.dir / atm)
        for name in SERVERS:
            cls.issue("server", name, "--out", lab.dir / name / "cluster.key")
        for host in (*SERVERS, *lab.atms):
            lab.fault("restart", host)
        cls.servers = {}
        for name in SERVERS:
            with lab.inside(name):
                server = cls.servers[name] = cls.enterClassContext(MailServer(("", 25), None))
            threading.Thread(target=server.serve_forever, daemon=True).start()
            cls.addClassCleanup(server.shutdown)
        cls.enterClassContext(lab.inside("client"))
        stop = threading.Event()
        cls.addClassCleanup(stop.set)
        for _ in range(30):
            threading.Thread(target=keep_talking, args=(lab.vips[0], stop), daemon=True).start()
        for role in ("viewer", "operator", "admin"):
            cls.issue(role, "alice", "--out", lab.scratch / f"{role}.key")
        cls.page = cls.enterClassContext(Browser(lab.scratch / "browser"))

    @classmethod
    def tearDownClass(cls):
        SCREENSHOTS.mkdir(parents=True, exist_ok=True)
        for atm in cls.lab.atms:
            shutil.copy(cls.lab.dir / atm / "atmd.log", SCREENSHOTS / f"{atm}.log")

    def setUp(self):
        self.active = self.lab.active()
        self.backup = next(atm for atm in self.lab.atms if atm != self.active)
        self.page.replace_tab()

    def tearDown(self):
        self.page.photograph(self._testMethodName)
        self.assertEqual(self.page.script_errors(), [])

    @classmethod
    def issue(cls, role, name, *options):
        return run(PROGRAMS / "atmctl", "pki", "issue", "--role", role, name, *options,
                   cwd=cls.lab.scratch)

    def make_link(self, role):
        _, command = read_blocks(PAGE, "Open it")
        command = command.replace("10.1.0.2", self.lab.address(self.backup))
        command = command.replace("alice.key", f"{self.lab.scratch}/{role}.key")
        # An ATM that has just started accepts no certificate until it has caught up.
        printed = wait_for("a link", lambda: self.lab.run("client", *command.split()).stdout)
        return re.search(r"https://\S+", printed)[0]

    def sign_in(self, role, view="Overview"):
        """Opens the console of a backup and waits until the cluster is healthy."""
        self.page.get(self.make_link(role))
        self.page.expect("#summary", r"(?s)is active.*3 of 3.*3 of 3")
        self.go_to(view)
        return self.page

    def go_to(self, view):
        self.page.click("nav", view)
        self.page.expect("nav [aria-current=page]", view)

    def submit(self, verb, **fields):
        for name, value in fields.items():
            self.page.find(f"dialog [name={name}]").send_keys(
                Keys.CONTROL, "a", Keys.NULL, Keys.DELETE, value)
        self.page.click("dialog", verb)
        self.page.expect_none("dialog")

    def edit(self, old, new):
        """Selects `old` in the editor, and types over it."""
        wait_for(f"{old} in the editor", lambda: old in self.draft())
        start = self.draft().index(old)
        self.page.execute_script("source.focus(); source.setSelectionRange(...arguments)",
                                 start, start + len(old))
        self.page.press(new)

    def draft(self):
        return self.page.find("#source").get_property("value")

    def apply(self, text):
        self.lab.run(self.backup, "atmctl", "config", "apply", "--force", "-", input=text)

    def offer(self, name):
        """Returns the status of a server's service, as reported by atmctl."""
        servers = self.lab.status(self.backup)["servers"]
        return next(server["services"][0] for server in servers if server["name"] == name)

    def break_server(self, name, greeting="421 mail queue is full"):
        self.servers[name].greeting = greeting
        self.addCleanup(self.heal_server, name)
        self.page.expect(f"#to-{name}.bad", greeting)

    def heal_server(self, name):
        self.servers[name].greeting = MailServer.greeting
        wait_for(f"{name} to be up", lambda: self.offer(name)["healthy"])

    def restart(self, atm):
        self.lab.fault("restart", atm)
        self.lab.active(asking=atm)

    def post(self, method, request):
        """Calls the API directly with the page's token. Returns the HTTP status."""
        return self.page.execute_script("""
            const headers = { "Content-Type": "application/json",
                              Authorization: `Bearer ${JSON.parse(localStorage.session).token}` };
            const options = { method: "POST", headers, body: JSON.stringify(arguments[1]) };
            return fetch(`/api/v1/${arguments[0]}`, options).then((answer) => answer.status);
        """, method, request)

    def test_link_works_once(self):
        page = self.page
        command, _ = read_blocks(PAGE, "Open it")
        link = re.search(r"https://\S+", self.lab.run(self.backup, *command.split()).stdout)[0]
        page.get(link)
        page.expect("#who", r"root\s+admin")
        self.assertNotIn("ticket", page.current_url)
        page.refresh()
        page.expect("#summary", "is active")
        page.replace_tab()
        page.get(link)
        page.expect("#refusal", "used")
        self.assertEqual(page.texts("nav, #summary"), [])

    def test_login_is_kept_in_new_tabs_until_one_signs_out(self):
        page = self.sign_in("operator", "Servers")
        address, token = page.current_url, page.execute_script("return localStorage.session")
        page.replace_tab(keep_session=True)
        page.get(address)
        page.expect("#server-serv1", "Drain")
        first = page.current_window_handle
        page.switch_to.new_window("tab")
        page.get(address)
        page.click("#who", "Sign out")
        page.expect("#refusal", "signed out")
        page.execute_script("localStorage.session = arguments[0]", token)
        wait_for("the token to end", lambda: self.post("GetStatus", {}) == 401)
        page.close()
        page.switch_to.window(first)
        page.expect("#sign-in", "atmctl console")
        self.assertEqual(page.texts("nav, #server-serv1"), [])

    def test_tree_leads_to_a_server_and_its_connections(self):
        page = self.sign_in("viewer")
        self.break_server("serv3")
        self.go_to("Services")
        page.expect("#tree", r"(?s)10.1.0.100.*smtp.*serv3.*queue is full.*serv1.*serv2")
        page.find("#services-search").send_keys("10.1.0.11")
        wait_for("one server", lambda: len(page.texts("#tree .member")) == 1)
        page.refresh()
        page.expect("#tree", r"(?s)smtp(?!.*serv2).*serv1")
        wait_for("a link", lambda: page.find("#tree .member [href^='#connections']").click() or 1,
                 ignoring=[WebDriverException])
        page.expect("#connection-list", r"10.1.0.100:25\s+smtp \(tcp\)\s+serv1\s+established")
        self.assertNotIn("serv2", page.texts("#connection-list")[0])
        self.assertNotIn("closing", page.texts("#connection-list")[0])
        page.find("[name=states]").send_keys(Keys.CONTROL, "a", Keys.NULL, "closing", Keys.ENTER)
        page.expect("#connection-list", r"(?s)^(?!.*established).*closing")
        page.find("[name=client]").send_keys("nonsense", Keys.ENTER)
        page.expect("#connection-list .bad", "client")

    def test_certificate_signs_in_and_outlives_a_restart(self):
        address = f"https://{self.lab.address(self.backup)}:910/"
        self.page.get(address)
        self.page.expect("#sign-in", "atmctl console")
        file = self.lab.scratch / "bob.p12"
        (command,) = read_blocks(PAGE, "Open it without a link")
        command = command.replace("/etc/clusterserver", str(self.lab.scratch))
        password = "bobs-password"
        command = command.replace("-export", f"-export -passout pass:{password}")
        run("sh", "-ec", f"PATH={PROGRAMS}:$PATH\n{command}")
        with Browser(self.lab.scratch / "bob", (file, password)) as page:
            page.get(address)
            page.expect("#who", r"bob\s+operator")
            self.lab.fault("kill", self.backup)
            try:
                page.expect("#contact", "does not answer")
            finally:
                self.restart(self.backup)
            page.expect("#summary", "is active")

    def test_roles_have_their_buttons_and_no_other_rights(self):
        operating = {"Explain", "Switch over", "Weight", "Drain", "Enable"}
        for role, buttons, statuses in [
            ("viewer", {"Explain"}, (403, 403)),
            ("operator", operating, (200, 403)),
            ("admin", operating | {"Discard", "Apply"}, (200, 200)),
        ]:
            with self.subTest(role):
                self.page.replace_tab()
                page, seen = self.sign_in(role), set()
                wait_for("the configuration", self.draft)
                for view in VIEWS:
                    self.go_to(view)
                    seen.update(page.texts(ACTIONS))
                self.assertEqual(seen, buttons)
                self.assertEqual(page.find("#source").get_property("readOnly"), role != "admin")
                order = self.post("SetServerState", {"server": "serv1", "action": "enable"})
                self.assertEqual((order, self.post("ApplyConfig", {"source": CONF})), statuses)

    def test_overview_shows_the_traffic(self):
        page = self.sign_in("viewer")
        page.expect("#summary", rf"{self.active} is active · Configuration version [1-9]")
        for node in (self.lab.vips[0], self.active, *SERVERS):
            page.expect(f"#lines .accent[data-to='{node}']", FLOWING)
        page.expect("#connections", r"live [1-9]\d\s+new per second [1-9]")
        page.expect("#verdicts", r"forwarded [1-9]\d")
        self.assertGreater(page.find("#verdicts .accent").rect["height"], 20)
        page.expect("#bytes", r"in [1-9][\d.]* kB\s+replies bypass")
        for _ in range(200):
            with socket.socket(type=socket.SOCK_DGRAM) as stray:
                stray.sendto(b"?", (self.lab.vips[0], 9))
        page.expect("#verdicts", "dropped: no-service")
        self.go_to("Services")
        page.expect("#tree .service", r"[1-9][\d.]* kB/s\s+bypass")
        self.go_to("Servers")
        page.expect("#server-serv1", r"B/s in, replies bypass the ATM\s+Total: [1-9]")

    def test_outage_shows_everywhere_and_markup_stays_text(self):
        page = self.sign_in("viewer")
        self.break_server("serv2", f"554 {MARKUP}")
        page.expect("#lines .bad[data-to=serv2]", "^0/s")
        self.go_to("Servers")
        page.expect("#server-serv2", MARKUP)
        page.click("#server-serv2", "Explain")
        page.expect("dialog", MARKUP)
        page.photograph("explain")
        page.press(Keys.ESCAPE)
        self.go_to("Events")
        page.find("#filter").send_keys("SERV2")
        page.expect("#event-list", f"(?s)service-down.*{MARKUP}")
        self.assertEqual([row for row in page.texts("#event-list li") if "serv2" not in row], [])
        self.heal_server("serv2")
        page.expect("#event-list", "(?s)service-up.*service-down")
        page.refresh()
        self.go_to("Servers")
        page.expect("#server-serv2 .strip .bad", MARKUP)
        self.assertNotIn(MARKUP, str(page.texts("#server-serv1 .strip")))

    def test_drain_weight_and_enable(self):
        page = self.sign_in("operator", "Servers")
        page.click("#server-serv3", "Drain")
        page.photograph("drain")
        self.submit("Drain", comment=MARKUP)
        page.expect("#server-serv3", rf"draining\s+by alice.*{MARKUP}")
        self.assertEqual(self.offer("serv3")["mode"], "draining")
        page.click("#server-serv3", "Enable")
        self.submit("Enable")
        self.assertEqual(self.offer("serv3")["mode"], "enabled")
        for typed, weight in [("7", 7), ("0", 0), ("", 1)]:
            page.click("#server-serv3", "Weight")
            self.submit("Set weight", weight=typed)
            self.assertEqual(self.offer("serv3")["weight"], weight)

    def test_weight_dialog_shows_the_present_weight(self):
        page = self.sign_in("operator", "Servers")
        page.click("#server-serv1", "Weight")
        page.expect("dialog", "Present weight: smtp 2")

    def test_focus_stays_with_its_server_when_the_order_changes(self):
        page = self.sign_in("operator", "Servers")
        page.tab_to("Drain")
        self.addCleanup(self.heal_server, "serv2")
        self.servers["serv2"].greeting = "421 mail queue is full"
        page.expect("#server-list", "(?s)serv2.*queue is full.*serv1")
        page.press(Keys.ENTER)
        page.expect("dialog h2", "Drain serv1")

    def test_order_does_not_overrule_one_given_meanwhile(self):
        page = self.sign_in("operator", "Servers")
        page.click("#server-serv3", "Drain")
        self.lab.atmctl(self.active, "server", "disable", "serv3")
        self.addCleanup(self.lab.atmctl, self.active, "server", "enable", "serv3")
        page.expect("#server-serv3", "disabled")
        page.click("dialog", "Drain")
        page.expect("dialog [role=alert]", "meanwhile")
        self.assertEqual(self.offer("serv3")["mode"], "disabled")

    def test_switchover_by_keyboard(self):
        page = self.sign_in("operator")
        page.tab_to("Switch over")
        before = page.texts("#summary")
        wait_for("an update that could take the focus", lambda: page.texts("#summary") != before)
        page.press(Keys.ENTER, self.backup, Keys.TAB, Keys.ENTER)
        page.expect("#toast", f"{self.backup} took over")
        self.assertEqual(self.lab.active(), self.backup)

    def test_configuration_is_checked_compared_and_confirmed(self):
        page = self.sign_in("admin", "Configuration")
        self.addCleanup(self.apply, CONF)
        self.edit("12 tunnel", "12 tunel")
        page.click("#findings", "Line 7")
        cursor = page.switch_to.active_element.get_property("selectionStart")
        self.assertEqual(cursor, self.draft().index("tunel"))
        self.assertEqual(page.texts("#changes :disabled"), ["Apply"])
        page.photograph("mistake")
        self.edit("tunel", "tunnel # rack 2")
        self.edit("smtp/2", "smtp/5")
        page.expect("#findings", "is valid")
        self.assertEqual(page.texts(".diff .bad, .diff .good"), [
            "-   Server serv2 10.1.0.12 tunnel", "+   Server serv2 10.1.0.12 tunnel # rack 2",
            "-   AddServer serv1 smtp/2", "+   AddServer serv1 smtp/5"])
        self.assertEqual(self.offer("serv1")["weight"], 2)
        page.click("#changes", "Apply")
        self.submit("Apply", comment="more memory")
        page.expect("#versions li:first-child", r"(?s)more memory.*current")
        page.photograph("unconfirmed")
        page.click("#unconfirmed", "Confirm")
        page.expect("#toast", "is confirmed")
        self.assertIsNone(self.lab.status()["pending_confirmation"])
        self.assertEqual(self.offer("serv1")["weight"], 5)
        page.click("#versions", "Load")
        page.expect(".diff .good", "smtp/2")

    def test_configuration_lists_its_effects(self) -> None:
        page = self.sign_in("admin", "Configuration")
        self.edit("10.1.0.12", "10.1.0.77")
        self.edit("tcp:25", "tcp:25,587")
        page.expect("#findings .warn", r"\(tcp:25\) at 10.1.0.100 becomes smtp \(tcp:25,587\)")
        page.expect("#findings .warn",
                    r"serv2 \(10.1.0.12 tunnel\) is removed \(open connections: [1-9]\d*\)")
        page.expect("#findings .plain", r"serv2 \(10.1.0.77 tunnel\) is added$")

    def test_configuration_reverts_by_itself_or_at_once(self):
        page = self.sign_in("admin", "Configuration")
        for seconds, at_once in [("10", False), ("600", True)]:
            self.edit("smtp/2", "smtp/9")
            page.click("#changes", "Apply")
            self.submit("Apply", seconds=seconds)
            page.expect("#unconfirmed", r"reverts to version \d+ in \d+ s")
            self.assertEqual(self.offer("serv1")["weight"], 9)
            if at_once:
                page.click("#unconfirmed", "Revert now")
            page.expect_none("#unconfirmed")
            if at_once:
                page.expect_none("#reverted")
            else:
                page.expect("#reverted", r"Reverted at \d.*nobody confirmed")
                page.photograph("reverted")
            self.assertEqual(self.offer("serv1")["weight"], 2)

    def test_draft_does_not_overwrite_a_newer_version(self):
        """https://github.com/hashicorp/consul/issues/1760"""
        page = self.sign_in("admin", "Configuration")
        self.addCleanup(self.apply, CONF)
        self.edit("smtp/2", "smtp/3")
        page.click("#changes", "Apply")
        self.apply(f"{CONF}# by a colleague\n")
        page.click("dialog", "Apply")
        page.expect("dialog [role=alert]", "version")
        self.assertEqual(self.offer("serv1")["weight"], 2)
        page.click("dialog", "Cancel")
        page.click("#changes", "Compare with it")
        page.expect(".diff", r"(?s)\+ +AddServer serv1 smtp/3.*- # by a colleague")

    def test_draft_outlives_other_views_and_the_session(self):
        """https://github.com/hashicorp/consul/issues/3071"""
        page = self.sign_in("admin", "Configuration")
        # WebDriver dismisses the browser's confirmation dialog before a test can see it.
        may_leave = "return dispatchEvent(new Event('beforeunload', { cancelable: true }))"
        self.assertTrue(page.execute_script(may_leave))
        self.edit("smtp/2", "smtp/3")
        self.assertFalse(page.execute_script(may_leave))
        self.restart(self.backup)
        page.expect("#sign-in", "session has ended")
        self.sign_in("admin", "Configuration")
        page.expect(".diff .good", "smtp/3")

    def test_draft_is_not_shown_to_the_next_user(self):
        for signs_out, role in [(True, "admin"), (False, "viewer")]:
            page = self.sign_in("admin", "Configuration")
            self.edit("smtp/2", "smtp/3")
            if signs_out:
                page.click("#who", "Sign out")
                page.expect("#refusal", "signed out")
            self.sign_in(role, "Configuration")
            page.expect("#who", role)
            wait_for("the configuration in force", lambda: self.draft() == CONF)

    def test_silent_atm_is_not_shown_as_well(self):
        page = self.sign_in("operator")
        self.lab.fault("stop", self.backup)
        try:
            page.expect("#contact", rf"(?s)does not answer.*state at \d.*{self.active}")
            page.expect("#summary", "State unknown")
            self.assertEqual(set(page.texts("#lines text")), {"?"})
            self.assertEqual(page.texts("button:enabled"), [])
            page.photograph("silent")
        finally:
            self.lab.fault("cont", self.backup)
        page.expect("#summary", "is active")

    def test_atm_without_a_majority_names_nobody_as_active(self):
        page = self.sign_in("viewer")
        self.lab.fault("cut-peers", self.backup)
        self.addCleanup(self.lab.fault, "heal", self.backup)
        page.expect("#summary", "No ATM is known to be active")
        page.expect("[id^=vip-]", "unknown")
        page.expect("#notices", "2 of 3 ATMs cannot be reached")

    def test_failover_is_seen_live(self):
        page = self.sign_in("viewer")
        self.lab.fault("kill", self.active)
        self.addCleanup(self.restart, self.active)
        successor = page.expect("#summary", rf"(?!{self.active})(atm\d) is active")[1]
        status = self.lab.status(self.backup)
        self.assertEqual(successor, status["active"])
        page.expect(f"#atm-{self.active}.bad", "unreachable")
        page.expect("#failover", r"(?s)took [\d.]+ s.*forwarded after")
        page.expect(f"#lines [data-to={successor}]", FLOWING)
        page.expect("#latest", rf"active\s+{successor}")

    def test_views_are_legible_in_light_and_dark_and_on_a_phone(self):
        """https://github.com/haproxy/haproxy/issues/1461"""
        page = self.sign_in("admin")
        self.break_server("serv3")
        page.expect("#lines [data-to=serv3]", "^0/s")
        self.go_to("Configuration")
        self.edit("smtp/2", "smtp/3")
        for width, scheme, view in itertools.product((1280, 360), ("light", "dark"), VIEWS):
            with self.subTest(width=width, scheme=scheme, view=view):
                page.emulate(width, scheme)
                self.go_to(view)
                page.photograph(f"{view.lower()}-{width}-{scheme}")
                self.assertEqual(page.faint_texts(), [])
                self.assertEqual(page.find("html").get_property("scrollWidth"), width)

    def test_views_keep_words_whole_at_each_width(self):
        page = self.sign_in("admin")
        self.break_server("serv3")
        for width, view in itertools.product((1024, 1280, 1920), VIEWS):
            with self.subTest(width=width, view=view):
                page.emulate(width)
                self.go_to(view)
                page.photograph(f"{view.lower()}-{width}-light")
                self.assertEqual(page.broken_words(), [])

    def test_widest_name_fits_a_phone(self):
        """https://github.com/hashicorp/consul/issues/2606"""
        page, name = self.sign_in("operator"), "a.b+".ljust(64, "W")
        self.addCleanup(self.apply, CONF)
        self.apply(CONF.replace("serv3", name))
        page.emulate(360)
        for view in ("Overview", "Services", "Servers"):
            self.go_to(view)
            page.expect("main", re.escape(name))
            self.assertEqual(page.find("html").get_property("scrollWidth"), 360)


if __name__ == "__main__":
    unittest.main()
