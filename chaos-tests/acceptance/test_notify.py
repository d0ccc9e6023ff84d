"""`Notify`, and the programs of packaging/notify. Run with `make acceptance ONLY=notify`."""

import contextlib
import email
import email.policy
import http.server
import json
import os
import shutil
import signal
import threading
import unittest

from aiosmtpd.controller import Controller

from farm import CONF, Farm
from lab import ROOT, read_blocks, run, wait_for

PAGE = "how-to/monitor.md"
RECEIVER = "10.1.0.200"


class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.refusals.pop() if self.server.refusals else 204
        seen = self.path, self.headers["Authorization"], self.headers["Content-Type"]
        if seen != ("/hooks/atm", "Bearer secret", "application/json"):
            status = 400
        if status == 204:
            self.server.posts.append(body)
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_):
        pass


class Relay:
    def __init__(self):
        self.mails, self.refusals = [], []

    async def handle_DATA(self, _server, session, envelope):
        if self.refusals:
            return self.refusals.pop()
        self.envelope = session.host_name, envelope.mail_from, envelope.rcpt_tos
        self.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"


class Notify(unittest.TestCase):
    def setUp(self):
        self.lab = self.enterContext(Farm())
        self.dir = self.lab.dir  # The lab allows the programs in this directory.
        self.relay = Relay()
        with self.lab.inside("client"):
            self.hook = self.enterContext(http.server.ThreadingHTTPServer((RECEIVER, 80), Hook))
            smtp = Controller(self.relay, RECEIVER, 25, ready_timeout=60, server_hostname="relay")
            smtp.start()
        self.addCleanup(smtp.stop)
        self.hook.posts, self.hook.refusals = [], []
        threading.Thread(target=self.hook.serve_forever).start()
        self.addCleanup(self.hook.shutdown)

        # The hosts of a lab share /etc with this machine, so the settings are elsewhere.
        shutil.copytree(ROOT / "packaging/notify", self.dir / "notify")
        for name, heading in ("webhook", "A webhook"), ("mail", "Mail"):
            (settings,) = read_blocks(PAGE, heading)
            settings = settings.replace("https://chat.my.org", f"http://{RECEIVER}")
            (self.dir / f"{name}.conf").write_text(settings.replace("relay.my.org", RECEIVER))
            self.write_script(name, f'ATM_NOTIFY_SETTINGS={name}.conf exec notify/{name} "$@"')

    def write_script(self, name, text):
        """Writes a notify script and returns its Notify line."""
        (self.dir / name).write_text(f"#!/bin/sh\ncd {self.dir}\n{text}\n")
        (self.dir / name).chmod(0o755)
        return f"Notify {self.dir / name}\n"

    def call(self, name, text="hello"):
        return self.lab.run("atm1", self.dir / name, "INSTANCE", "ATMs", "EVENT", "100",
                            input=json.dumps({"text": text}), check=False)

    def expect_states(self, atm, *wanted):
        def states():
            return tuple(post["state"] for post in self.hook.posts
                         if post["atm"] == self.lab.address(atm) and not post["event"])

        wait_for(f"{wanted} from {atm}", lambda: len(states()) >= len(wanted))
        self.assertEqual(states(), wanted)

    def subjects(self, part):
        return [mail["Subject"] for mail in self.relay.mails if part in mail["Subject"]]

    def test_a_failed_service_and_a_failover_reach_both_receivers(self):
        lab, first, backups = self.lab, self.lab.active(), self.lab.backups()
        _, lines = read_blocks(PAGE, "Notify")
        lines = lines.replace("/etc/clusterserver/programs", str(self.dir))
        lab.apply(lines.replace("atm-script", "nobody") + CONF)
        # In keepalived, a script added by a reload was not called until the next failover:
        # https://github.com/acassen/keepalived/issues/1850
        self.expect_states(first, "MASTER")
        wait_for("a mail from each ATM", lambda: len(self.relay.mails) == 3)

        def failures():
            events = [post["event"] for post in self.hook.posts if post["event"]]
            return [(e["server"], e["service"]) for e in events if e["kind"] == "service-down"]

        lab.stop_echo("serv1")
        wait_for("the event", lambda: failures() and self.subjects("service-down serv1 echo"))
        lab.fault("kill", first)
        second = lab.active(backups[0])
        self.expect_states(second, "BACKUP", "MASTER")
        wait_for("the mail", lambda: self.subjects(f"[ATMs] {lab.address(second)} is active"))
        self.assertEqual(failures(), [("serv1", "echo")])
        self.assertEqual(len(self.relay.mails), 5, self.subjects(""))
        (example,) = read_blocks(PAGE, "A program of your own")
        self.assertEqual(self.hook.posts[0].keys(), json.loads(example).keys())

    def test_a_restart_is_reported_once_and_repeats_nothing(self):
        lab, atm = self.lab, self.lab.active()
        lab.apply(f"Notify {self.dir}/mail\n{CONF}")
        wait_for("a mail from each ATM", lambda: len(self.relay.mails) == 3)
        # A restart replays these log entries, which come from the version with `mail`.
        for _ in range(300):
            lab.connect().close()
        lab.apply(f"Notify {self.dir}/webhook events=admin-state-set\n{CONF}")
        lab.atmctl(atm, "server", "drain", "serv1", "--force")
        wait_for("the event", lambda: any(post["event"] for post in self.hook.posts))

        lab.fault("kill", atm)
        lab.active(next(other for other in lab.atms if other != atm))
        posts = len(self.hook.posts)
        lab.fault("restart", atm)
        wait_for("the ATM to catch up", lambda: lab.run(atm, "atmctl", "wait", "whole"))
        for pid in run("ip", "netns", "pids", lab.hosts[atm]["namespace"]).stdout.split():
            # The list includes short-lived programs.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                if os.readlink(f"/proc/{pid}/exe").endswith("/atmd"):
                    os.kill(int(pid), signal.SIGTERM)
        # Called twice at startup: https://github.com/acassen/keepalived/issues/157
        # Not called at shutdown: https://github.com/acassen/keepalived/issues/2239
        self.expect_states(atm, "MASTER", "BACKUP", "STOP")
        self.assertEqual([post for post in self.hook.posts[posts:] if post["event"]], [])
        self.assertEqual(len(self.relay.mails), 3, "a program ran after its line was removed")

    # In keepalived, a slow MASTER script could finish after the BACKUP script:
    # https://github.com/acassen/keepalived/issues/1055
    def test_a_slow_program_keeps_its_order_and_delays_nobody(self):
        lab, atm = self.lab, self.lab.active()
        slow = self.write_script("slow", 'while [ $3 = MASTER -a ! -e go ]; do sleep 0.2; done\n'
                                         'echo "$@" >> "calls-$(jq -r .atm)"')
        conf = f"{slow}Notify {self.dir}/webhook\n{CONF}"
        lab.apply(conf)
        self.expect_states(atm, "MASTER")
        lab.apply(conf.replace("250000", "1000"))
        lab.atmctl(atm, "switchover")
        self.expect_states(atm, "MASTER", "BACKUP")
        calls = self.dir / f"calls-{lab.address(atm)}"
        self.assertFalse(calls.exists())
        (self.dir / "go").touch()
        lab.fault("link-down", atm)
        wait_for("FAULT", lambda: "FAULT" in calls.read_text(), ignoring=[FileNotFoundError])
        self.assertEqual(calls.read_text().splitlines(),
                         [f"INSTANCE ATMs {state} 100" for state in ("MASTER", "BACKUP", "FAULT")])

    def test_a_busy_receiver_gets_hostile_text_once_and_unchanged(self):
        text = 'caf\u00e9 $(id) `id` "%s" \\n\r\nBcc: x@evil.org\r\n.\r\nQUIT ' + "long" * 500
        self.hook.refusals.append(503)
        self.relay.refusals.append("451 try again")
        for name in "webhook", "mail":
            done = self.call(name, text)
            self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(self.hook.posts, [{"text": text}])
        (mail,) = self.relay.mails
        self.assertEqual((mail["To"], mail["Bcc"]), ("ops@my.org, pager@my.org", None))
        self.assertIn(text, mail.get_content().replace("\r\n", "\n"))
        self.assertEqual(self.relay.envelope,
                         (os.uname().nodename, "atm@my.org", ["ops@my.org", "pager@my.org"]))

    def test_the_curl_of_rhel_8_is_enough(self) -> None:
        self.write_script("curl", 'case "$*" in *--retry-all-errors*) exit 2; esac\n'
                                  f'exec {shutil.which("curl")} "$@"')
        for name in "webhook", "mail":
            self.write_script(name, f'export PATH={self.dir}:$PATH ATM_NOTIFY_SETTINGS={name}.conf\n'
                                    f'exec notify/{name} "$@"')
            done = self.call(name)
            self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual((self.hook.posts, len(self.relay.mails)), ([{"text": "hello"}], 1))

    def test_a_message_that_is_not_delivered_is_a_failure_with_a_reason(self):
        def expect_failure(name, reason):
            done = self.call(name)
            self.assertNotEqual(done.returncode, 0)
            self.assertIn(reason, done.stderr)

        for status in 301, 403:
            self.hook.refusals.append(status)
            expect_failure("webhook", f"HTTP status {status}")
        self.relay.refusals.extend(4 * ["554 no"])
        expect_failure("mail", "curl: ")
        (self.dir / "mail.conf").write_text("mail-from = atm@my.org\n")
        expect_failure("mail", "mail.conf has no mail-rcpt")
        (self.dir / "webhook.conf").chmod(0o600)
        self.lab.apply(f"Notify {self.dir}/webhook user=nobody\n{CONF}")
        log = self.lab.dir / "atm1/atmd.log"
        wait_for("the reason", lambda: "nobody cannot read webhook.conf" in log.read_text())


if __name__ == "__main__":
    unittest.main()
