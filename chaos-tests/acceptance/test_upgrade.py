"""Upgrades clusters host by host under traffic, and goes back again.

Run with `make acceptance ONLY=upgrade`.

$ATM_FROM is a git revision, whose own Makefile builds the old package, or the path of a package.
make sets it to the last release. machines.py says which package is the new one.
"""

import os
import shutil
import socket
import subprocess
import unittest
from pathlib import Path

from cluster_case import FLOATING, VIP, ClusterCase, configuration
from lab import ROOT, TARGET, read_blocks, run, wait_for
from machines import build_newer_package
from traffic import PATIENCE, Traffic, find_owners, serve_echo

PAGE = "how-to/upgrade.md"
# Further services by port, because each of these keeps its connections in a different way.
OPTIONS = {7001: "sticky", 7002: "scheduler=sh", 7003: "scheduler=wlc"}


def git(*argv, **options):
    return run("git", "-C", ROOT, *argv, **options).stdout.strip()


def build_old_package(wanted):
    if wanted.endswith(".deb"):
        return Path(wanted).resolve(strict=True)
    commit = git("rev-parse", "--verify", f"{wanted}^{{commit}}")
    package = TARGET / "upgrade" / f"{commit}.deb"
    if not package.exists():
        print(f"building the package of {wanted}", flush=True)
        # Cargo would mistake one tree's build for the other's, so this tree has its own directory.
        # Its files get the current time, so that nothing of another revision is reused.
        source, target = package.with_name("source"), package.with_name("target")
        for stale in source, target / "packages":
            shutil.rmtree(stale, ignore_errors=True)
        source.mkdir(parents=True)
        run("sh", "-ec", f"git -C '{ROOT}' archive {commit} | tar -xm", cwd=source)
        environment = os.environ | {"CARGO_TARGET_DIR": str(target), "MAKEFLAGS": ""}
        subprocess.run(["make", "deb"], cwd=source, env=environment, check=True)
        next(target.glob("packages/*.deb")).rename(package)
    return package


def add_services(conf):
    for port, options in OPTIONS.items():
        line = f"  Service echo{port} tcp:{port} none {options}\n"
        conf = conf.replace("EndServices", f"{line}EndServices")
        conf = conf.replace(" echo/1", f" echo/1 echo{port}/1")
    return conf


def setUpModule():
    global OLD, NEW
    if os.geteuid() != 0:
        raise unittest.SkipTest("the acceptance tests need root")
    OLD, NEW = build_old_package(os.environ["ATM_FROM"]), build_newer_package()


class Upgrade(ClusterCase):
    def test_a_pair(self):
        self.go_there_and_back(atms=2)

    def test_three_atms(self):
        self.go_there_and_back(atms=3)

    def go_there_and_back(self, atms):
        self.boot(add_services(configuration(atms)), OLD)
        for server in self.servers:
            for port in OPTIONS:
                serve_echo(self.lab, server.name, port)
        self.start()
        self.clients = [self.traffic] + [
            self.enterContext(Traffic(self.lab, VIP, held=2, pause=0.2, port=port))
            for port in OPTIONS]
        self.steps = 0
        *others, last = self.active_last()
        level = last.status()["format_level"]
        # Until the last ATM is upgraded, there is always a way back.
        for package in NEW, OLD:
            for atm in others:
                self.replace_on_atm(atm, package)
        self.replace_everywhere(NEW)
        if last.status()["format_level"] == level:
            self.replace_everywhere(OLD)
        else:
            print("\nthe format level has risen, so there is no way back after the last ATM")
        opened = sum(it.opened for it in self.clients)
        longest = max(it.longest_wait for it in self.clients)
        print(f"\n{atms} ATMs: {self.steps} installations, {opened} connections, none lost; the "
              f"longest wait for a reply was {longest:.2f} s", flush=True)

    def replace_everywhere(self, package):
        for traffic in self.clients:
            traffic.is_holding = True
        with self.lab.inside("client"):
            silent = [socket.create_connection((VIP, it.port), PATIENCE) for it in self.clients]
        for atm in self.active_last():
            self.replace_on_atm(atm, package)
        # A drain waits for the connections, so they must end.
        for connection in silent:
            with connection:
                connection.sendall(b"\n")
                self.assertEqual(connection.recv(1), b"\n")
        for traffic in self.clients:
            traffic.is_holding = False
        drain, install, enable = read_blocks(PAGE, "The servers")
        if package == OLD:
            install, = read_blocks(PAGE, "Downgrading")
        for server in self.servers:
            self.atms[0].sh(drain.replace("serv2", server.name))
            self.install(server, package, install)
            self.atms[0].sh(enable.replace("serv2", server.name))
            self.wait_for_replies()

    def replace_on_atm(self, atm, package):
        self.install(atm, package, *read_blocks(PAGE, "The ATMs"))
        self.wait_for_replies()
        # In a mixed cluster, each build must be able to lead, and to read the other's entries.
        for host in self.atms[:2]:
            host.sh(f"atmctl config show > new.conf; echo '# step {self.steps}' >> new.conf\n"
                    "atmctl config apply new.conf; atmctl switchover; atmctl wait ok")
        self.wait_for_replies()
        wait_for("one owner", lambda: len(find_owners(self.lab, FLOATING)) == 1)

    def wait_for_replies(self):
        for traffic in self.clients:
            traffic.wait_for_replies()

    def install(self, host, package, commands):
        host.sh("rm *.deb")
        shutil.copy(package, host.path("/root/atm_next.deb"))
        program = "sha256sum < /proc/$(systemctl show --value --property MainPID atmd)/exe"
        before = host.sh(program)
        if package == OLD:
            commands = commands.replace("apt-get install", "apt-get install --allow-downgrades")
        host.sh(commands)
        self.assertNotEqual(host.sh(program), before, f"{host.name} runs the same build as before")
        self.assertEqual(host.sh("find /var/lib/atmd -name former"), "", "the data was set aside")
        self.steps += 1


if __name__ == "__main__":
    unittest.main()
