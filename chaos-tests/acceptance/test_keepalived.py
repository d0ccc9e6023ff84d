"""`atmctl config import` against keepalived itself: the same files, and the same faults.

Each scenario runs under keepalived, which is the oracle, and then imported under atmd. After each
step, both must have the same owners and the same script calls. A scenario may declare a difference
only together with the comment by which the imported file announces it.

SCENARIO=weight selects the scenarios that have this word in their name.
"""

import contextlib
import itertools
import os
import re
import shutil
import subprocess
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from lab import PROGRAMS, Lab, run, wait_for

# keepalived has settled when nothing has changed for this long. It needs up to 1 s to run a check,
# and 4 s to miss the advertisements.
QUIET_SECONDS = 7
# An ATM that agrees has to go on agreeing for this long, which is enough for a wrong failover.
HOLD_SECONDS = 5
WAIT_SECONDS = 30
SIDE_BY_SIDE = 8
FIRST_STEP = "the start of all routers"

# `own` is another folder on each router, so that all routers can have the same paths.
SCRIPTS = {
    "check": '[ ! -e "$DIR/own/$1.fails" ]',
    "notify": 'echo "$*" >>"$DIR/own/notify.calls"',
    "hook": 'echo "$*" >>"$DIR/own/hook.calls"',
    "claim": 'cat "$DIR/own/address" >"$DIR/claimed"',
}
VIP, SECOND, ROUTED = "10.1.0.100", "10.1.0.101", "203.0.113.88"
NOTIFY, CLAIM = "notify DIR/notify", "notify_master DIR/claim"
HOOKS = ";".join(f'notify_{it} "DIR/hook {it}"' for it in ("master", "backup", "fault", "stop"))
TRUNK = "track_interface {;trunk0;}"


@dataclass
class Scenario:
    # In the file, `;` ends a line, and `110|100` is a value for each router.
    file: str
    steps: str
    # Maps a comment of the imported file to a function that makes the change that it announces.
    differences: dict = field(default_factory=dict)
    routers: int = 2
    # Router 2 is in another subnet, and the gateway routes the address to whoever claims it.
    is_apart: bool = False


def instance(*lines, name="front", number=51, priority="110|100", vips=f"{VIP}/24"):
    addresses = f"virtual_ipaddress {{;{vips};}}" if vips else ""
    lines = ("interface eth0", f"virtual_router_id {number}", f"priority {priority}", *lines)
    return f"vrrp_instance {name} {{;{';'.join(lines)};{addresses};}};"


def second(*lines, **options):
    return instance(*lines, name="back", number=52, vips=f"{SECOND}/24", **options)


def checked(*lines, priority="110|100", **weights):
    """Returns an instance that tracks a script for each weight."""
    scripts = "".join(f'vrrp_script {name} {{;script "DIR/check {name}";weight {weight};}};'
                      for name, weight in weights.items())
    return scripts + instance(f"track_script {{;{';'.join(weights)};}}", *lines, priority=priority)


def replace_calls(pattern, text, at=""):
    """Returns a change to the arguments of the scripts, in the steps that begin with `at`."""
    return lambda step, seen: seen if not step.startswith(at) else {
        key: [re.sub(pattern, text, it) for it in value] for key, value in seen.items()}


def replace_step(name, instead):
    return lambda step, seen: instead if step == name else seen


def add_backup(name, script):
    """Returns a change by which `script` gets BACKUP before its first call in the step `name`."""
    return lambda step, seen: seen if step != name else seen | {
        script: [re.sub(r"\w+$", "BACKUP", seen[script][0]), *seen[script]]}


EXTRA_BACKUP = "may get BACKUP before STOP and before the first FAULT"
STAYS = {VIP: ["on 1", "answers"]}
MOVES = {VIP: ["on 2", "answers"], "notify 1": ["INSTANCE front BACKUP"],
         "notify 2": ["INSTANCE front MASTER"]}
NOW_MOVES = ("TODO: Changed: a failure of this check now moves the addresses. "
             "In keepalived it did not always, because ")
OPPOSITE = instance(NOTIFY, "UNICAST") + second("notify DIR/hook", "UNICAST", priority="100|110")
PROCESS = "vrrp_track_process it {;process WORKER;weight 20;};"
SCENARIOS = {
    "preemption": Scenario(instance(NOTIFY), "crash 1, start 1, stop 2, start 2, crash 2"),
    "nopreempt": Scenario(checked(NOTIFY, "nopreempt", web=0),
                          "crash 1, start 1, fail 2 web, pass 2 web"),
    "equal priorities": Scenario(instance(NOTIFY, priority="100"), "crash 1, start 1"),
    "stop of the master": Scenario(instance(NOTIFY), "stop 1, start 1",
                                   {EXTRA_BACKUP: add_backup("stop 1", "notify 1")}),
    "script": Scenario(checked(NOTIFY, web=0), "fail 1 web, pass 1 web, fail 2 web, fail 1 web"),
    "script that fails at the start": Scenario(
        checked(NOTIFY, web=0), "stop 2, fail 2 web, start 2, pass 2 web",
        {EXTRA_BACKUP: add_backup("start 2", "notify 2")}),
    "a script for each state": Scenario(
        checked(HOOKS, web=0), "fail 1 web, pass 1 web, stop 2, stop 1",
        {"A Notify script with on= gets four more arguments than before": replace_calls(
            "^(master|backup|fault|stop)$", lambda it: f"{it[0]} INSTANCE front {it[0].upper()}")}),
    "negative weights": Scenario(checked(NOTIFY, proxy=-40, api=-20),
                                 "fail 1 api, fail 2 proxy, fail 1 proxy, pass 1 proxy"),
    "positive weights": Scenario(checked(NOTIFY, priority="41|40", proxy=20, api=5),
                                 "fail 2 proxy, fail 1 proxy, fail 1 api, pass 1 proxy"),
    "small weight": Scenario(
        checked(NOTIFY, proxy=20, api=5), "fail 1 api",
        {NOW_MOVES + "the weight does not exceed": replace_step("fail 1 api", MOVES)}),
    "weight and nopreempt": Scenario(
        checked(NOTIFY, "nopreempt", web=-20), "fail 1 web",
        {NOW_MOVES + "of nopreempt": replace_step("fail 1 web", MOVES)}),
    "process with a weight": Scenario(
        PROCESS + instance(NOTIFY, "track_process {;it;}"), "kill 1, crash 2",
        {"TODO: Changed: when a check with a weight fails, the state is now FAULT instead of "
         "BACKUP": replace_calls("BACKUP", "FAULT", at="kill")}),
    "process that dies everywhere": Scenario(
        PROCESS + instance("track_process {;it;}"), "kill 1, spawn 1, kill 1, kill 2, spawn 2",
        {"fails on all ATMs, the addresses stay where they are":
         replace_step("kill 2", {VIP: MOVES[VIP]})}),
    "file": Scenario(
        "track_file it {;file DIR/own/level;};" + instance(NOTIFY, "track_file {;it weight 0;}"),
        "level 1 1",
        {"TODO: Left out: nothing watches this. `Track program` can run":
         replace_step("level 1 1", STAYS)}),
    "link": Scenario(instance(NOTIFY, TRUNK), "down 1 trunk0, up 1 trunk0, down 1 eth0, up 1 eth0"),
    # There is no script, because ATM only sometimes reports BACKUP between FAULT and MASTER.
    "link that fails everywhere": Scenario(instance(TRUNK),
                                           "down 1 trunk0, down 2 trunk0, up 2 trunk0"),
    "link of only one instance": Scenario(instance() + second(TRUNK), "down 1 trunk0, up 1 trunk0"),
    "sync group": Scenario(
        "vrrp_sync_group both {;group {;front;back;};notify DIR/hook;};"
        + instance(NOTIFY) + second(TRUNK), "down 1 trunk0, up 1 trunk0, crash 1",
        {"TODO: Changed: the script's arguments now begin with INSTANCE front":
         replace_calls("GROUP both", "INSTANCE front")}),
    "opposite priorities": Scenario(OPPOSITE, "crash 1, start 1, crash 2, start 2"),
    "stop with opposite priorities": Scenario(OPPOSITE, "stop 2, start 2",
                                              {EXTRA_BACKUP: add_backup("stop 2", "hook 2")}),
    "three routers": Scenario(instance(NOTIFY, "UNICAST", priority="110|100|90"),
                              "crash 1, crash 2, start 2, start 1", routers=3),
    "one public address": Scenario(
        instance(NOTIFY, TRUNK, vips=f"{VIP}/24;203.0.113.10/30 dev wan0"),
        "down 1 wan0, up 1 wan0, down 1 trunk0, up 1 trunk0, crash 1"),
    "routed by the provider": Scenario(instance(NOTIFY, CLAIM, "UNICAST", vips=f"{ROUTED}/32"),
                                       "crash 1, start 1", is_apart=True),
    "no address": Scenario(instance('notify_master "DIR/hook claim"', "UNICAST", vips=""),
                           "crash 1, start 1, stop 1", {"gets four more arguments": replace_calls(
                               "claim", "claim INSTANCE front MASTER")}),
}


class Site:
    """The routers of a scenario in a lab of their own. `program` is keepalived or atmd."""

    def __init__(self, scenario, program, stack):
        self.scenario, self.program, self.stack = scenario, program, stack
        self.routers = range(1, scenario.routers + 1)
        # A witness needs a host too, on which keepalived does not run.
        hosts = range(1, scenario.routers + scenario.is_apart + 1)
        atms = "".join(f"AddAtm 10.1.0.{n}\n" for n in hosts)
        conf = f"AtmPool\n{atms}EndAtmPool\nVirtualHost {VIP}/24\nEndVirtualHost\n"
        self.lab = lab = stack.enter_context(Lab(conf, "--no-daemons", "--gateway"))
        self.addresses = {n: lab.address(f"atm{n}") for n in hosts}
        self.homes, self.daemons, self.workers, self.is_starting = {}, {}, {}, True
        # Scenarios run side by side, and see each other's processes.
        self.worker = lab.dir / f"w-{lab.scratch.name[-8:]}"
        shutil.copy("/bin/sleep", self.worker)
        for name, text in SCRIPTS.items():
            (lab.dir / name).write_text(f"#!/bin/sh\nDIR={lab.dir}\n{text}\n")
            (lab.dir / name).chmod(0o755)
        (lab.dir / "own").mkdir()
        self.wire()
        for n in hosts:
            self.build_host(n)
        texts = "".join(self.write_file(n) for n in self.routers)
        self.vips = sorted(set(re.findall(r"^([\d.]+)/\d+", texts, re.M)))
        for n in self.routers if "track_process" in texts else ():
            self.apply(f"spawn {n}")

    def wire(self):
        """Adds the links wan0 and trunk0, which have no address and end at the client."""
        self.ip("client", "link add wan up type bridge", "address add 203.0.113.9/30 dev wan")
        for n, link in itertools.product(self.routers, ("wan0", "trunk0")):
            options = "master wan" if link == "wan0" else ""
            peer = f"peer name {link} netns {self.lab.hosts[f'atm{n}']['namespace']}"
            self.ip("client", f"link add {link}-{n} up {options} type veth {peer}")
            self.ip(f"atm{n}", f"link set {link} up")
        if self.scenario.is_apart:
            self.addresses[2] = "10.99.0.2"
            self.ip("atm2", "link del eth0")
            peer = f"peer name eth0 netns {self.lab.hosts['atm2']['namespace']}"
            self.ip("gateway", f"link add far up type veth {peer}",
                    "address add 10.99.0.1/24 dev far")
            self.ip("atm2", "link set eth0 up", "address add 10.99.0.2/24 dev eth0",
                    "route add default via 10.99.0.1")
            self.ip("client", f"route add {ROUTED} via {self.lab.address('gateway')}")
            self.lab.run("gateway", "sysctl", "net.ipv4.ip_forward=1", *(
                f"net.ipv4.conf.{link}.send_redirects=0" for link in ("all", "eth0")))

    def build_host(self, n):
        """Starts a process that only holds the host's mounts."""
        folder = self.lab.dir / f"atm{n}"
        (folder / "address").write_text(self.addresses[n])
        (folder / "level").write_text("0\n")
        # A killed keepalived leaves files in /run. A running one sees only shared mounts in /proc.
        script = (f"mount --bind {folder} {self.lab.dir}/own; mkdir -p /run/keepalived;"
                  "mount -t tmpfs run /run/keepalived; mount --make-shared /proc;"
                  "echo $$; exec sleep infinity")
        home = self.lab.start(f"atm{n}", "unshare", "--mount", "sh", "-ec", script,
                              stdout=subprocess.PIPE)
        with home.stdout:
            self.homes[n] = int(home.stdout.readline())

    def write_file(self, n):
        peers = ";".join(self.addresses[other] for other in self.routers if other != n)
        # Without a router_id, keepalived waits for DNS to resolve the name of the host.
        text = f"global_defs {{;router_id r{n};script_user root;}};{self.scenario.file};"
        text = re.sub(r"\d+(\|\d+)+", lambda match: match[0].split("|")[n - 1], text)
        words = {"UNICAST": f"unicast_src_ip {self.addresses[n]};unicast_peer {{;{peers};}}",
                 "WORKER": self.worker.name, "DIR": str(self.lab.dir), ";": "\n"}
        for word, meaning in words.items():
            text = text.replace(word, meaning)
        (self.lab.dir / f"r{n}.conf").write_text(text)
        return text

    def import_files(self):
        """Does what the guide asks of the operator. Returns the file as the import wrote it."""
        files = [self.lab.dir / f"r{n}.conf" for n in self.routers]
        imported = self.lab.atmctl("atm1", "config", "import", "--from", "keepalived", *files)
        source = re.sub(r"<address>  # .*r(\d)\.conf", r"10.1.0.\1", imported)
        if self.scenario.is_apart:
            assert "`AddAtm ADDRESS witness`" in join_comments(imported), imported
            source = source.replace("EndAtmPool", "AddAtm 10.1.0.3 witness\nEndAtmPool")
        settings = re.findall(r"^#   ((?:interfaces|programs) = .*\n)", imported, re.M)
        for n, address in self.addresses.items():
            (self.lab.dir / f"atm{n}/clusterserver.conf").write_text(source)
            file = self.lab.dir / f"atm{n}/atmd.toml"
            text = re.sub(r"^(interfaces|programs) = .*\n", "", file.read_text(), flags=re.M)
            file.write_text("".join(settings) + text.replace(f"10.1.0.{n}", address))
        return imported

    def ip(self, host, *commands):
        with self.lab.inside(host):
            return run("ip", "-oneline", "-batch", "-", input="\n".join(commands)).stdout

    def start(self, n, *argv, **options):
        """Starts a process with the mounts of a host. Its Popen has the pid of the program."""
        argv = [str(word) for word in ("nsenter", "-t", self.homes[n], "--mount", *argv)]
        with open(self.lab.dir / f"atm{n}/log", "a") as log:
            child = subprocess.Popen(argv, stdout=log, stderr=log, start_new_session=True,
                                     **options)
        self.stack.callback(self.lab.stop, child)
        return child

    def apply(self, step):
        action, n, *what = step.split()
        n, host, folder = int(n), f"atm{n}", self.lab.dir / f"atm{n}"
        if action == "start" and n in self.daemons:
            self.lab.fault("heal", host)
        match action:
            case "start" if self.program == "atmd":
                self.daemons[n] = self.start(n, "--net", PROGRAMS / "atmd", "--config",
                                             folder / "atmd.toml")
            case "start":
                # keepalived enters the network itself, because the kernel reports the start and
                # the end of processes only to sockets in the first network namespace.
                self.daemons[n] = self.start(
                    n, "keepalived", "--dont-fork", "--log-console", "--no-syslog", "--vrrp",
                    "--namespace", self.lab.hosts[host]["namespace"],
                    "--use-file", self.lab.dir / f"r{n}.conf")
            case "stop":
                self.daemons[n].terminate()
                self.daemons[n].wait(90)
            case "crash":
                self.lab.fault("cut", host)
                self.lab.stop(self.daemons[n])
                # A machine that has crashed has no addresses.
                self.ip(host, *(f"address flush to {vip}" for vip in self.vips))
            case "fail":
                (folder / f"{what[0]}.fails").touch()
            case "pass":
                (folder / f"{what[0]}.fails").unlink()
            case "down" | "up" if what == ["eth0"]:
                self.lab.fault("link-down" if action == "down" else "heal", host)
            case "down" | "up":
                self.ip("client", f"link set {what[0]}-{n} {action}")
            case "level":
                (folder / "level").write_text(f"{what[0]}\n")
            case "spawn":
                # All hosts share the processes, so the others must not see this one in /proc. It
                # gets its name only when it is hidden.
                script = f"read _; exec {self.worker} infinity"
                worker = self.start(n, "--net", "sh", "-c", script, stdin=subprocess.PIPE)
                for home in (home for other, home in self.homes.items() if other != n):
                    run("nsenter", "-t", home, "--mount", "mount", "-t", "tmpfs", "hidden",
                        f"/proc/{worker.pid}")
                worker.stdin.close()
                self.workers[n] = worker
            case "kill":
                self.lab.stop(self.workers[n])
            case _:
                raise ValueError(step)

    def take_steps(self):
        """Applies one step after the other, and yields its name. A step is `ACTION ROUTER ...`."""
        for n in self.routers if self.program == "keepalived" else self.addresses:
            self.apply(f"start {n}")
            # Otherwise chance decides which keepalived is the first to miss a MASTER.
            time.sleep(1)
        yield FIRST_STEP
        for step in self.scenario.steps.split(", "):
            for calls in self.lab.dir.glob("atm?/*.calls"):
                calls.unlink()
            self.apply(step)
            self.is_starting = False
            yield step

    def observe(self):
        """Returns the owners of each address, and the calls of each script in this step."""
        # This leaves the processor to the daemons of all scenarios.
        time.sleep(0.5)
        seen = {}
        claimed = self.lab.dir / "claimed"
        if claimed.exists() and (router := claimed.read_text()):
            self.ip("gateway", f"route replace {ROUTED} via {router}")
        held = {n: self.ip(f"atm{n}", "address show") for n in self.routers}
        for vip in self.vips:
            with self.lab.inside("client"):
                is_silent = run("ping", "-c1", "-W1", vip, check=False).returncode
            seen[vip] = [f"on {n}" for n in self.routers if f" {vip}/" in held[n]]
            seen[vip].append("silent" if is_silent else "answers")
        # A witness runs the scripts too, but under keepalived there is no such host to compare.
        for n in self.routers:
            for file in self.lab.dir.glob(f"atm{n}/*.calls"):
                # The priority is left out, because ATM has none and always passes 100.
                calls = re.sub(r" \d+$", "", file.read_text(), flags=re.M).splitlines()
                # While all routers start, one may be MASTER for a moment because it came first.
                seen[f"{file.stem} {n}"] = calls[-1:] if self.is_starting else calls
        return seen

    def settle(self):
        """Returns the first observation that lasts."""
        seen, since = None, 0

        def has_lasted():
            nonlocal seen, since
            if (latest := self.observe()) != seen:
                seen, since = latest, time.monotonic()
            return time.monotonic() - since > QUIET_SECONDS

        wait_for("keepalived to settle", has_lasted)
        return seen

    def approach(self, expected):
        """Returns `expected` if it comes and stays, and otherwise what is there instead."""
        with contextlib.suppress(AssertionError):
            wait_for("the same", lambda: self.observe() == expected, WAIT_SECONDS)
        deadline = time.monotonic() + HOLD_SECONDS
        while (seen := self.observe()) == expected and time.monotonic() < deadline:
            pass
        return seen


def join_comments(source):
    return re.sub(r"\n *# ", " ", source)


class AgainstKeepalived(unittest.TestCase):
    maxDiff = None

    def test_owners_and_script_calls_are_the_same(self):
        names = [name for name in SCENARIOS if os.environ.get("SCENARIO", "") in name]
        self.assertTrue(names, "SCENARIO selects no scenario")
        with ThreadPoolExecutor(SIDE_BY_SIDE) as pool:
            # The longest scenarios go first, so that none runs by itself at the end.
            names.sort(key=lambda name: -SCENARIOS[name].steps.count(","))
            results = {name: pool.submit(self.compare, SCENARIOS[name]) for name in names}
            for name, result in results.items():
                with self.subTest(name):
                    result.result()

    def compare(self, scenario):
        with contextlib.ExitStack() as stack:
            site = Site(scenario, "keepalived", stack)
            record = [(step, site.settle()) for step in site.take_steps()]
            # A keepalived that does not work would make any comparison worthless.
            first, logs = record[0][1], (site.lab.dir / "atm1/log").read_text()
            self.assertTrue(first and all(first[it][1:] == ["answers"] for it in site.vips), logs)
        with contextlib.ExitStack() as stack:
            site = Site(scenario, "atmd", stack)
            imported = site.import_files()
            for comment, change in scenario.differences.items():
                self.assertIn(comment, join_comments(imported))
                before, record = record, [(step, change(step, seen)) for step, seen in record]
                self.assertNotEqual(before, record, f"this is no difference: {comment}")
            for step, (_, expected) in zip(site.take_steps(), record):
                self.assertEqual(expected, site.approach(expected),
                                 f"keepalived (-) and ATM (+) differ after `{step}`\n{imported}")


if __name__ == "__main__":
    unittest.main()
