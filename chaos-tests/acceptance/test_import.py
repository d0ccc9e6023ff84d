"""`atmctl config import`: keepalived's own samples, and an imported file in a lab.

The samples are under the GPL, so they come from Debian 12's package, which is only unpacked.
import_samples.txt holds the manually reviewed results, with line numbers in place of
quotations. RENEW=yes regenerates it. Review the diff before you commit it.
"""

import collections
import itertools
import json
import os
import re
import subprocess
import tempfile
import unittest
from http.client import HTTPConnection
from pathlib import Path

from lab import PROGRAMS, ROOT, Lab, run, wait_for

JUDGED = Path(__file__).with_name("import_samples.txt")

FARM = """
vrrp_instance VI_1 {
    state MASTER
    interface eth0
    virtual_router_id 51
    advert_int 1
    unicast_src_ip 10.1.0.1
    unicast_peer {
        10.1.0.2
    }
    virtual_ipaddress {
        10.1.0.100/24
    }
    notify %s
}
$CHECK=HTTP_GET { url { path /health } }
virtual_server 10.1.0.100 80 {
    delay_loop 2
    connect_timeout 2
    lb_algo wrr
    lb_kind DR
    sorry_server 10.1.0.13 80
    real_server 10.1.0.11 80 {
        weight 2
        $CHECK
    }
    real_server 10.1.0.12 80 {
        lvs_method TUN
        $CHECK
    }
}
"""


def config(*argv, **options):
    return run(PROGRAMS / "atmctl", "config", *argv, **options)


def translate(origin, file):
    return json.loads(config("import", "--output", "json", "--from", origin, file).stdout)


def find_errors(source):
    problems = config("check", "--output", "json", "-", input=source, check=False).stdout
    return [problem for problem in json.loads(problems) if problem["severity"] == "error"]


def fill_gaps(source):
    """Makes the manual edits that the comments in an imported file ask for."""
    numbers = itertools.count(1)
    source = re.sub(r"(IPv6 gateway.*\n.*)<address>", r"\1fd00::1", source)
    source = re.sub("<address>", lambda _: f"192.0.2.{next(numbers)}", source)
    source = source.replace("<program>", "/bin/true").replace("<protocol:ports>", "tcp:80,443")
    return re.sub(r"<(\S+/\d+)>", r"\1", source)


def summarize(name, source):
    lines = [line for line in source.splitlines() if not re.match(r" *#|End|$", line)]
    listed = sorted(map(int, re.findall(r"^#   \S+?:(\d+): ", source, re.MULTILINE)))
    return "\n".join([f"== {name}", *lines, f"listed: {' '.join(map(str, listed))}\n"])


class Samples(unittest.TestCase):
    maxDiff = None

    @classmethod
    def setUpClass(cls):
        folder = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        run("apt-get", "download", "keepalived", cwd=folder)
        run("dpkg-deb", "--extract", *folder.glob("*.deb"), folder)
        samples = sorted(folder.glob("usr/share/doc/keepalived/samples/keepalived.conf.*"))
        cls.results = {sample.name: translate("keepalived", sample) for sample in samples}

    def test_results_are_as_judged(self):
        found = "\n".join(summarize(name, one["source"]) for name, one in self.results.items())
        if os.environ.get("RENEW"):
            JUDGED.write_text(found)
        self.assertEqual(JUDGED.read_text().splitlines(), found.splitlines())

    def test_check_fails_at_each_todo_and_nowhere_else(self):
        files = [ROOT / "cli/import/tests/files" / f for f in ("keepalived.conf", "ipvsadm.txt")]
        own = {file.name: translate(file.stem, file) for file in files}
        for name, result in (self.results | own).items():
            with self.subTest(name):
                source = result["source"]
                asked = {n + 1 for n, line in enumerate(source.splitlines(), 1) if "TODO" in line}
                errors = find_errors(source)
                self.assertEqual({error["line"] for error in errors}, asked, errors)
                self.assertEqual(result["todo"], len(asked))
                self.assertEqual(find_errors(fill_gaps(source)), [])

    def test_bad_input_prints_no_file(self):
        done = config("import", "--from", "ipvsadm", "-", input="\nnonsense", check=False)
        self.assertEqual((done.returncode, done.stdout), (2, ""))
        self.assertIn("-:2: ", done.stderr)


class InALab(unittest.TestCase):
    def test_weights_checks_sorry_server_and_notify_work(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        script, states = folder / "notify", folder / "states"
        script.write_text(f'#!/bin/sh\necho "$@" >> {states}\n')
        script.chmod(0o755)
        states.touch()
        # The script is in no directory that the lab allows, so it has to run as nobody.
        folder.chmod(0o755)
        states.chmod(0o666)
        source = config("import", "--from", "keepalived", "-", input=FARM % script).stdout
        source = source.replace(f"Notify {script}", f"Notify {script} user=nobody")
        lab = self.enterContext(Lab(source.replace("<address>", "10.1.0.3 witness")))
        hosts = {lab.address(host): host for host in lab.hosts}
        for name in ("11", "12", "13"):
            (folder / name).mkdir()
            (folder / name / "index.html").write_text(name)
            (folder / name / "health").touch()
            server = ("/usr/bin/python3", "-m", "http.server", "-d", folder / name, 80)
            quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
            lab.start(hosts[f"10.1.0.{name}"], *server, **quiet)

        def get():
            with lab.inside("client"):
                connection = HTTPConnection("10.1.0.100", timeout=3)
                connection.request("GET", "/")
                return connection.getresponse().read().decode()

        def expect(shares):
            count = lambda: collections.Counter(get() for _ in range(30))
            wait_for(f"answers from {shares}", lambda: count() == shares, ignoring=(OSError,))

        expect({"11": 20, "12": 10})
        self.try_habits(lab)
        (folder / "11/health").unlink()
        expect({"12": 30})
        (folder / "12/health").unlink()
        expect({"13": 30})
        states.write_text("")
        lab.fault("kill", lab.active())
        wait_for("the notify script", lambda: "INSTANCE VI_1 MASTER" in states.read_text())
        expect({"13": 30})

    def try_habits(self, lab):
        """Runs the commands in the table of the guide."""
        guide = (ROOT / "docs/how-to/coming-from-keepalived.md").read_text()
        commands = re.findall(r"\| `atmctl (.*?)`", guide)
        self.assertIn("failover", commands)
        file = lab.scratch / "first.conf"
        names = {"SERVER": "rs-10.1.0.11", "ATM": "10.1.0.1", "clusterserver.conf": file}
        for command in commands:
            lab.atmctl("atm1", "wait", "whole")
            lab.atmctl("atm1", *(names.get(word, word) for word in command.split()))


if __name__ == "__main__":
    unittest.main()
