"""`atmctl config import`: keepalived's own samples, and imported files in a lab.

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
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from lab import PROGRAMS, ROOT, Lab, run, wait_for

JUDGED = Path(__file__).with_name("import_samples.txt")

FARM = """
vrrp_instance VI_1 {
    state BACKUP
    nopreempt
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
    protocol TCP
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

ROUTER = """
vrrp_script web {{
    script "curl -sf http://127.0.0.1/health"
    weight -20
}}
vrrp_instance front {{
    interface eth0
    virtual_router_id 51
    priority {priority}
    advert_int 0.4
    unicast_peer {{
        {peer}
    }}
    virtual_ipaddress {{
        10.1.0.100/24
    }}
    track_script {{
        web
    }}
    notify_master "{script} promote" nobody
    notify_backup "{script} demote" nobody
}}
"""


def config(*argv, **options):
    return run(PROGRAMS / "atmctl", "config", *argv, **options)


def translate(origin, *files):
    """Returns the JSON of the import, or only its `error` if the result would serve nothing."""
    done = config("import", "--output", "json", "--from", origin, *files, check=False)
    if "would serve nothing" in done.stderr:
        return {"error": "serves nothing"}
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def find_errors(source):
    """Returns the numbers of the lines that `config check` rejects."""
    problems = config("check", "--output", "json", "-", input=source, check=False).stdout
    return {problem["line"] for problem in json.loads(problems) if problem["severity"] == "error"}


def fill_gaps(source):
    """Makes the manual edits that the comments in an imported file ask for."""
    numbers = itertools.count(1)
    source = re.sub(r"(IPv6 gateway[^<]*)<address>", r"\1fd00::1", source)
    source = re.sub("<address>", lambda _: f"192.0.2.{next(numbers)}", source)
    source = source.replace("<program>", "/bin/true")
    source = re.sub(r"<(tcp|udp):ports>", r"\1:80", source)
    source = re.sub("<script>", lambda _: f"/opt/script{next(numbers)}", source)
    return re.sub(r"<([\da-f.:]+)>", r"\1", source)


def make_script(folder):
    """Returns a script that can run as nobody, and the file to which it appends its arguments."""
    script, states = folder / "notify", folder / "states"
    script.write_text(f'#!/bin/sh\necho "$1 $2 $3 $4" >> {states}\n')
    script.chmod(0o755)
    states.touch()
    folder.chmod(0o755)
    states.chmod(0o666)
    return script, states


def start_web_server(lab, host, folder):
    """Serves the name of `folder` at /, and a /health that exists as long as the file does."""
    folder.mkdir()
    (folder / "index.html").write_text(folder.name)
    (folder / "health").touch()
    server = ("/usr/bin/python3", "-m", "http.server", "-d", folder, 80)
    lab.start(host, *server, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def get(lab):
    with lab.inside("client"), closing(HTTPConnection("10.1.0.100", timeout=3)) as connection:
        connection.request("GET", "/")
        return connection.getresponse().read().decode()


def summarize(name, result):
    source = result.get("source") or result["error"]
    lines = [line.split("  #")[0] for line in source.splitlines()]
    lines = [line for line in lines if not re.match(r" *#|End|$", line)]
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
        found = "\n".join(summarize(name, one) for name, one in self.results.items())
        if os.environ.get("RENEW"):
            JUDGED.write_text(found)
        self.assertEqual(JUDGED.read_text().splitlines(), found.splitlines())

    def test_check_fails_only_at_the_gaps(self):
        files = [ROOT / "cli/import/tests/files" / f for f in ("keepalived.conf", "ipvsadm.txt")]
        own = {file.name: translate(file.stem, file) for file in files}
        for name, result in (self.results | own).items():
            if "error" in result:
                continue
            with self.subTest(name):
                source = result["source"]
                lines = enumerate(source.splitlines(), 1)
                gaps = {number for number, line in lines if re.match(r"[^#]* <", line)}
                marked = re.finditer(r"TODO: ATM rejects.*\n( *#.*\n)*", source)
                rejected = {source.count("\n", 0, match.end()) + 1 for match in marked}
                self.assertEqual(find_errors(source), gaps | rejected)
                self.assertEqual(result["gaps"], len(gaps | rejected))
                self.assertEqual(find_errors(fill_gaps(source)), rejected)

    def test_no_option_is_without_effect_and_atmd_takes_the_settings(self):
        for name, result in self.results.items():
            if "error" in result:
                continue
            with self.subTest(name), tempfile.TemporaryDirectory() as folder:
                source = fill_gaps(result["source"])
                problems = config("check", "--output", "json", "-", input=source, check=False)
                self.assertNotIn("option-without-effect", problems.stdout)
                # atmd reads the cluster's file only after it has accepted its settings.
                lines = re.findall(r"^#   ((?:interfaces|programs) = .*\n)", source, re.MULTILINE)
                settings = Path(folder, "atmd.toml")
                settings.write_text("".join(lines) + f'cluster_config = "{folder}/absent"\n')
                done = run(PROGRAMS / "atmd", "--config", settings, "--check", check=False)
                self.assertIn(f"{folder}/absent", done.stderr)

    def test_bad_input_prints_no_file(self):
        done = config("import", "--from", "ipvsadm", "-", input="\nnonsense", check=False)
        self.assertEqual((done.returncode, done.stdout), (2, ""))
        self.assertIn("-:2: ", done.stderr)


class InALab(unittest.TestCase):
    def test_weights_checks_sorry_server_and_notify_work(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        # The script is in no directory that the lab allows, so it has to run as nobody.
        script, states = make_script(folder)
        source = config("import", "--from", "keepalived", "-", input=FARM % script).stdout
        source = source.replace(f"Notify {script}", f"Notify {script} user=nobody")
        source = source.replace("EndAtmPool", "AddAtm 10.1.0.3 witness\nEndAtmPool")
        lab = self.enterContext(Lab(source))
        hosts = {lab.address(host): host for host in lab.hosts}
        for name in ("11", "12", "13"):
            start_web_server(lab, hosts[f"10.1.0.{name}"], folder / name)

        def expect(shares):
            count = lambda: collections.Counter(get(lab) for _ in range(30))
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

    def test_a_pair_follows_its_check_its_priorities_and_a_crash(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        script, states = make_script(folder)
        files = {folder / "second": (100, "10.1.0.1"), folder / "first": (110, "10.1.0.2")}
        for file, (priority, peer) in files.items():
            file.write_text(ROUTER.format(priority=priority, peer=peer, script=script))
        result = translate("keepalived", *files)
        self.assertEqual(result["todo"], 0, result["source"])
        lab = self.enterContext(Lab(result["source"], "--gateway"))
        for atm in lab.atms:
            start_web_server(lab, atm, folder / atm)

        def expect(atm, *hooks):
            wait_for(f"an answer from {atm}", lambda: get(lab) == atm, ignoring=(OSError,))
            for hook in hooks:
                wait_for(hook, lambda: f"{hook} INSTANCE front" in states.read_text())
            states.write_text("")

        expect("atm1", "promote")
        (folder / "atm1/health").unlink()
        expect("atm2", "demote", "promote")
        (folder / "atm1/health").touch()
        expect("atm1", "demote", "promote")
        lab.fault("kill", "atm1")
        expect("atm2", "promote")
        lab.fault("restart", "atm1")
        expect("atm1", "demote", "promote")

    def try_habits(self, lab):
        """Runs the commands in the table of the guide."""
        guide = (ROOT / "docs/how-to/coming-from-keepalived.md").read_text()
        commands = re.findall(r"\| `atmctl (.*?)`", guide)
        self.assertIn("switchover", commands)
        file = lab.scratch / "first.conf"
        names = {"SERVER": "rs-10.1.0.11", "ATM": "10.1.0.1", "clusterserver.conf": file}
        for command in commands:
            # With a disabled ATM and a witness, none could take over.
            if not command.startswith("atm enable"):
                lab.atmctl("atm1", "wait", "whole")
            lab.atmctl("atm1", *(names.get(word, word) for word in command.split()))


if __name__ == "__main__":
    unittest.main()
