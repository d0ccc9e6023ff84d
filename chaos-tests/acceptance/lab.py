"""A cluster in network namespaces for the acceptance tests: a thin wrapper of the `lab` program.

    with Lab(conf) as lab:      # in a test class: cls.lab = cls.enterClassContext(Lab(conf))
        lab.fault("kill", lab.active())
        wait_for("a failover", lambda: lab.status("atm3")["epoch"] > 1)

Hosts are atm1.., serv1.. and client. The programs come from $ATM_PROGRAMS, or from target/debug.
"""

import atexit
import contextlib
import ctypes
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
import unittest
from pathlib import Path
from textwrap import dedent

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
PROGRAMS = Path(os.environ.get("ATM_PROGRAMS", TARGET / "debug")).resolve()

CLONE_NEWNET = 0x40000000


def wait_for(what, condition, seconds=60, ignoring=()):
    """Polls `condition` until it returns a true value. Retries on exceptions in `ignoring`."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if last := condition():
                return last
        except (CommandFailed, *ignoring) as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {seconds} s for {what}; last result: {last}")
        time.sleep(0.2)


class CommandFailed(AssertionError):
    """A command exited with an error."""


def run(*argv, check=True, timeout=120, **options):
    """Runs a command, and returns its CompletedProcess with the output as text."""
    argv = [str(word) for word in argv]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=timeout, **options)
    if check and done.returncode != 0:
        raise CommandFailed(f"{' '.join(argv)}: exit {done.returncode}\n{done.stdout}{done.stderr}")
    return done


def read_tagged_blocks(page, heading=None):
    """Returns the tags and text of each block of a page in docs, or of those under one heading."""
    text = (ROOT / "docs" / page).read_text()
    if heading:
        text = text.split(f"# {heading}\n")[1].split("\n##")[0]
    blocks = re.findall(r"^```(.*)\n((?s:.*?))^```|^\n((?: {4}.*\n)+)", text, re.M)
    return [(dict(tag.partition("=")[::2] for tag in tags.split()), fenced or dedent(indented))
            for tags, fenced, indented in blocks]


def read_blocks(page, heading):
    return [text for _, text in read_tagged_blocks(page, heading)]


class Lab:
    """`conf` is the text of a clusterserver.conf; `options` go to `lab up`.

    `dir / HOST` holds the files of a host: atmd.toml, clusterserver.conf, cluster.key and atmd.log.
    """

    def __init__(self, conf=None, *options):
        if os.geteuid() != 0:
            raise unittest.SkipTest("the acceptance tests need root")
        self.scratch = Path(tempfile.mkdtemp(prefix="atm-"))
        self.scratch.chmod(0o755)
        self.dir = self.scratch / "lab"
        self._children = []
        # unittest skips its clean-ups after Ctrl-C.
        atexit.register(self.down)
        if conf is not None:
            (self.scratch / "first.conf").write_text(conf)
            options = ("--conf", self.scratch / "first.conf", *options)
        try:
            run(*self._command("up", *options))
            status = json.loads(run(*self._command("status", "--output", "json")).stdout)
        except BaseException:
            self.down()
            raise
        self.vips = status["vips"]
        self.hosts = {host["name"]: host for host in status["hosts"]}
        self.atms = [name for name, host in self.hosts.items() if "atm" in host["role"]]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.down()

    def down(self):
        atexit.unregister(self.down)
        for child in self._children:
            self.stop(child)
        run(*self._command("down"), check=False)
        shutil.rmtree(self.scratch, ignore_errors=True)

    def address(self, host):
        return self.hosts[host]["address"]

    def run(self, host, *argv, **options):
        """Runs a command on a host, like `run`. The ATM programs are on the PATH."""
        return run(*self._command("exec", host, "--", *argv), **options)

    def start(self, host, *argv, **options):
        """Starts a command on a host, and returns its Popen. It ends with `stop` or the lab."""
        command = self._command("exec", host, "--", *argv)
        self._children.append(subprocess.Popen(command, start_new_session=True, **options))
        return self._children[-1]

    def stop(self, child):
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()

    def fault(self, fault, host):
        """Applies kill, restart, stop, cont, cut, heal or another fault of `lab fault --help`."""
        run(*self._command("fault", fault, host))

    def atmctl(self, host, *argv):
        """Runs atmctl on a host and returns its output."""
        return self.run(host, "atmctl", *argv).stdout

    def status(self, host="atm1"):
        """Returns the JSON of `atmctl status`, even if the cluster is degraded."""
        done = self.run(host, "atmctl", "--output", "json", "status", check=False)
        status = json.loads(done.stdout or "{}")
        if "atms" not in status:
            raise CommandFailed(f"no status from {host}: {done.stdout}{done.stderr}")
        return status

    def active(self, asking="atm1"):
        """Waits until an ATM is active, and returns its host."""
        name = wait_for("an active ATM", lambda: self.status(asking)["active"])
        return next(a for a in self.atms if name == self.address(a) or name.split(".")[0] == a)

    @contextlib.contextmanager
    def inside(self, host):
        """Moves this thread, with the sockets and processes it makes, into a host's network."""
        with open("/proc/thread-self/ns/net") as home:
            with open(f"/run/netns/{self.hosts[host]['namespace']}") as there:
                _enter_network(there)
            try:
                yield
            finally:
                _enter_network(home)

    def _command(self, action, *argv):
        return [str(word) for word in (PROGRAMS / "lab", action, "--dir", self.dir, *argv)]


def _enter_network(namespace):
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")
