"""The Ansible role, as docs/how-to/ansible.md uses it, over ssh: `make acceptance ONLY=ansible`."""

import json
import os
import re
import shutil
import subprocess
import unittest

from lab import Lab, read_tagged_blocks, run, wait_for
from machines import (FILE, SETTINGS, Machine, at_once, build_newer_package, build_package, fetch,
                      unpack_package)

# The hosts have no sudo and no terminals, and their keys are new in each test.
ANSIBLE_CFG = """\
[defaults]
host_key_checking = false
interpreter_python = /usr/bin/python3
private_key_file = {home}/id
local_tmp = {home}/tmp
[ssh_connection]
pipelining = true
control_path_dir = {home}
ssh_args = -o ControlMaster=auto -o ControlPersist=30 -o UserKnownHostsFile=/dev/null
"""
# The state that a failed or repeated run must leave alone.
TRACES = ("find /etc/clusterserver /var/cache/atm.deb -type f -printf '%p %T@\\n' 2>&1 | sort\n"
          "systemctl show --property MainPID atmd")


class Role(unittest.TestCase):
    """Bare hosts with sshd, and a control node in the client's network."""

    maxDiff = None

    def start(self, *names):
        self.lab = self.enterContext(Lab(None, "--no-daemons", "--gateway"))
        self.home = self.lab.scratch / "control"
        self.home.mkdir()
        for tags, text in read_tagged_blocks("how-to/ansible.md"):
            if "file" in tags:
                (self.home / tags["file"]).write_text(text)
        (self.home / "ansible.cfg").write_text(ANSIBLE_CFG.format(home=self.home))
        shutil.copy(build_package(), self.home / "atm.deb")
        run("ssh-keygen", "-q", "-N", "", "-t", "ed25519", "-f", self.home / "id")
        self.hosts = {name: self.enterContext(Machine(self.lab, name)) for name in names}
        at_once(self.hosts.values(), f"""
            echo 'APT::Install-Recommends 0;' > /etc/apt/apt.conf.d/few
            apt-get install openssh-server python3 python3-apt
            mkdir -p .ssh; echo {(self.home / "id.pub").read_text().strip()} > .ssh/authorized_keys
            systemctl start ssh""")

    def write_inventory(self, **groups):
        (self.home / "inventory").write_text("".join(
            f"[{group}]\n" + "".join(f"{name} ansible_host={self.lab.address(name)}\n"
                                     for name in names.split())
            for group, names in groups.items()))

    def edit(self, file, old, new):
        text = (self.home / file).read_text()
        self.assertIn(old, text)
        (self.home / file).write_text(text.replace(old, new))

    def play(self, *options, fails=None):
        """Runs the playbook, and returns the hosts that it reports as changed."""
        roles = unpack_package() / "usr/share/atm/ansible/roles"
        with self.lab.inside("client"):
            done = run("ansible-playbook", "--inventory", "inventory", "site.yml",
                       "--extra-vars", "ansible_become=false", *options,
                       env={**os.environ, "ANSIBLE_ROLES_PATH": str(roles), "LC_ALL": "C.UTF-8"},
                       cwd=self.home, stdin=subprocess.DEVNULL, check=False, timeout=900)
        self.output = done.stdout + done.stderr
        self.assertEqual(done.returncode != 0, fails is not None, self.output[-6000:])
        self.assertIn(fails or "PLAY RECAP", self.output[-20000:])
        self.assertNotRegex(self.output, "ATM1-|PRIVATE KEY")
        return re.findall(r"^(\w+) +: ok=\d+ +changed=[1-9]", self.output, re.M)

    def traces(self):
        return at_once(self.hosts.values(), TRACES)

    def ask(self, command, host="atm1"):
        return json.loads(self.hosts[host].sh(f"atmctl --output json {command}"))

    def test_the_documented_farm(self):
        self.start("atm1", "atm2", "atm3", "serv1", "serv2")
        for name in "serv1", "serv2":
            self.hosts[name].sh("cp /etc/hostname index.html\n"
                                "systemd-run python3 -m http.server --directory /root 80")

        # https://github.com/k3s-io/k3s-ansible/issues/546
        before = self.traces()
        self.assertEqual(self.play("--check"), list(self.hosts))
        self.assertEqual(self.traces(), before)

        self.assertEqual(self.play("-vvv"), list(self.hosts))
        self.hosts["atm1"].sh("atmctl wait ok")
        wait_for("both servers", lambda: len({fetch(self.lab, "10.1.0.100") for _ in "1234"}) == 2)
        self.assertEqual(self.ask("token list"), [])
        at_once(self.hosts.values(), "! journalctl | grep ATM1-")

        # https://github.com/k3s-io/k3s-ansible/issues/264
        before = self.traces()
        self.assertEqual(self.play(), [])
        self.assertEqual(self.traces(), before)

    def test_changes_of_the_file(self):
        self.start("atm1", "atm2", "serv1")
        self.write_inventory(atms="atm1", servers="serv1")
        self.edit("clusterserver.conf", "web/1", "webb/1")
        self.play(fails="webb")
        at_once(self.hosts.values(), f"test ! -e {FILE} -a ! -e /var/lib/atmd")
        self.edit("clusterserver.conf", "webb/1", "web/1")
        self.play()
        before, version = self.traces(), self.ask("status")["config_version"]

        # The first error is found offline, and the second only by the cluster.
        self.write_inventory(atms="atm1", witnesses="atm2", servers="serv1")
        for good, bad in ("web/1", "webb/1"), ("10.1.0.100", "nowhere.invalid"):
            self.edit("clusterserver.conf", good, bad)
            self.assertEqual(self.play(fails=bad.split("/")[0]), [])
            self.edit("clusterserver.conf", bad, good)
        self.edit("clusterserver.conf", "web/1", "web/7")
        # A server has no copy of the file.
        self.assertEqual(self.play("--check", "--diff"), ["atm1", "atm2"])
        self.assertIn("+  AddServer serv1 web/7", self.output)
        self.assertEqual((self.traces(), self.ask("status")["config_version"]), (before, version))

        pids = [self.hosts[name].unit("MainPID") for name in ("atm1", "serv1")]
        self.play()
        status = self.ask("status")
        self.assertEqual(status["config_version"], version + 1)
        self.assertEqual(status["servers"][0]["services"][0]["weight"], 7)
        self.assertEqual([atm["role"] for atm in status["atms"]], ["active", "witness"])
        self.assertEqual([self.hosts[name].unit("MainPID") for name in ("atm1", "serv1")], pids)
        self.hosts["atm1"].sh("systemctl reload atmd")

    # https://github.com/kubernetes-sigs/kubespray/issues/11645
    # https://github.com/k3s-io/k3s-ansible/pull/482
    def test_restarts_take_turns(self):
        self.start("atm1", "atm2", "atm3")
        self.write_floating()
        self.play()

        before = self.traces()
        self.play("--extra-vars", json.dumps({"atm_settings": "lgo = 1"}), fails="lgo")
        self.assertEqual(self.traces(), before)

        active = self.hosts[self.find_active()]
        shutil.copy(build_newer_package(), self.home / "atm.deb")
        self.play("--extra-vars", json.dumps({"atm_settings": 'log = "info"'}))
        at_once(self.hosts.values(), f"grep info {SETTINGS}; dpkg-query --show atm | grep +1")
        # Each host was away from its first stop to its last start.
        away = {}
        for host in self.hosts.values():
            log = host.sh("journalctl --output short-unix --unit atmd _PID=1")
            stops, starts = (re.findall(rf"^(\S+) .* {word} ", log, re.M)
                             for word in ("Stopping", "Started"))
            away[host] = float(stops[0]), float(starts[-1])
        order = sorted(away, key=away.get)
        self.assertEqual(order[-1].name, active.name, active.sh("atmctl events"))
        for earlier, later in zip(order, order[1:]):
            self.assertLess(away[earlier][1], away[later][0], self.output)

    # https://github.com/mantl/mantl/issues/1566
    def test_a_reinstalled_first_atm_starts_no_second_cluster(self):
        self.start("atm1", "atm2", "atm3")
        self.write_floating()
        self.play()
        first, key = self.hosts["atm1"], "sha256sum /etc/clusterserver/cluster.key"
        first.sh("apt-get purge atm")

        self.edit("inventory", "atm2 ", "atm2 ansible_port=1 ")
        self.edit("inventory", "atm3 ", "atm3 ansible_port=1 ")
        self.play("--limit", "atm1", fails="only if all ATMs can be")
        self.edit("inventory", "ansible_port=1 ", "")
        self.play("--limit", "atm1", fails="atmctl atm forget 10.1.0.1")
        self.hosts["atm2"].sh("atmctl atm forget 10.1.0.1")
        self.play("--limit", "atm1")
        self.assertEqual(first.sh(key), self.hosts["atm2"].sh(key))
        first.sh("atmctl wait ok")

        # An ATM that is down fails the run, but does not keep a change from the others.
        self.edit("inventory", "atm1 ", "atm1 ansible_port=1 ")
        self.edit("clusterserver.conf", "10.1.0.80", "10.1.0.81")
        self.play(fails="unreachable=1")
        first.sh("atmctl config show | grep 10.1.0.81")

    def write_floating(self):
        self.write_inventory(atms="atm1 atm2 atm3")
        (self.home / "clusterserver.conf").write_text(
            "AtmPool ATMs\n  AddAtm 10.1.0.1\n  AddAtm 10.1.0.2\n  AddAtm 10.1.0.3\n"
            "  HeartBeatDelay 1\n  MaxLostHeartbeats 3\nEndAtmPool\n"
            "VirtualHost 10.1.0.80/24\nEndVirtualHost\n")

    def find_active(self):
        address = self.ask("status")["active"]
        return next(name for name in self.hosts if self.lab.address(name) == address)


if __name__ == "__main__":
    unittest.main()
