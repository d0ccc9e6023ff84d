"""Follows docs/how-to/container.md with the real image under podman.

Run with `make acceptance ONLY=container`.

Each host has its own podman, which serves Docker's API to Compose.
"""

import functools
import os
import re
import shutil
import subprocess
import unittest

from lab import ROOT, Lab, read_blocks, run, wait_for
from machines import IMAGE, build_package, download_debian, fetch, list_programs, make_scratch
from traffic import find_owners, wait_for_move

PAGE = "how-to/container.md"
FLOATING = "10.1.0.80"
CONF, INIT = read_blocks(PAGE, "Start the first host")
# The balanced service needs port 80 on the same hosts.
CONF = CONF.replace("ports=tcp:80", "ports=tcp:8081")
(JOIN,) = read_blocks(PAGE, "Start the second host")
BALANCED = """
Services
  Service www tcp:80 http
EndServices
Servers
  Server web1 10.1.0.1 tunnel
  Server web2 10.1.0.2 tunnel
EndServers
ServerPool Web
  AddServer web1 www
  AddServer web2 www
EndServerPool
VirtualHost 10.1.0.100
  AddServerPool Web
EndVirtualHost
"""


def configure_podman(folder, images=None):
    """Returns the environment of a podman that writes only to `folder`, and also reads `images`."""
    folder.mkdir()
    (folder / "storage.conf").write_text(
        f'[storage]\ndriver = "overlay"\ngraphroot = "{folder}/images"\nrunroot = "{folder}/run"\n'
        f'[storage.options]\nadditionalimagestores = {[str(images)] if images else []}')
    # podman's default ulimits exceed the hard limits of some machines.
    (folder / "podman.conf").write_text(
        '[containers]\ndefault_ulimits = ["nofile=4096:4096", "nproc=4096:4096"]\n'
        'log_driver = "k8s-file"\n'
        f'[engine]\nruntime = "runc"\ncgroup_manager = "cgroupfs"\ntmp_dir = "{folder}/tmp"\n'
        'events_logger = "file"\nlock_type = "file"')
    return os.environ | {
        "CONTAINERS_CONF": f"{folder}/podman.conf", "BUILDAH_ISOLATION": "chroot",
        "CONTAINERS_STORAGE_CONF": f"{folder}/storage.conf", "DOCKER_HOST": f"unix://{folder}/api"}


@functools.cache
def build_image():
    """Builds the image on the bare Debian of the other tests. Returns its store."""
    download_debian()
    files = make_scratch() / "image"
    environment = configure_podman(files)
    shutil.copytree(ROOT / "packaging/container", files / "packaging/container")
    (files / "target/packages").mkdir(parents=True)
    architecture = run("dpkg", "--print-architecture").stdout.strip()
    shutil.copy(build_package(), files / f"target/packages/atm_0_{architecture}.deb")
    base = re.search("BASE=(.*)", (files / "packaging/container/Containerfile").read_text())[1]
    run("unshare", "--mount", "sh", "-ec", f"""
        tar -C {IMAGE} --exclude='*.deb' -c . | podman import - {base}
        {read_blocks(PAGE, "Get the image")[0]}""", cwd=files, env=environment, timeout=900)
    return files / "images"


class Host:
    """A lab host with podman, the image and the Compose file."""

    def __init__(self, test, lab, name):
        self.lab, self.name, self.dir = lab, name, lab.scratch / name
        self.environment = configure_podman(self.dir, build_image())
        self.mac = lab.run(name, "ip", "-brief", "link", "show", "eth0").stdout.split()[2]
        # A container gets the mode of the host's device, and this machine may have no udev.
        run("mknod", "--mode=666", self.dir / "tun", "c", 10, 200)
        compose = (ROOT / "packaging/container/compose.yaml").read_text()
        self.compose = self.dir / "compose.yaml"
        self.compose.write_text(compose.replace("- /dev/net/tun:", f"- {self.dir}/tun:"))
        (self.dir / "clusterserver").mkdir()
        test.addCleanup(self.sh, "podman rm --force --all --time 0; umount images/overlay || :")
        with lab.inside(name):
            service = subprocess.Popen(["podman", "system", "service", "--time=0",
                                        self.environment["DOCKER_HOST"]], env=self.environment)
        test.addCleanup(service.wait)
        test.addCleanup(service.terminate)
        wait_for("podman's socket", (self.dir / "api").exists)

    def sh(self, script):
        # Debian has Compose as a program of its own, whose `exec` needs -T without a terminal.
        script = script.replace("docker compose exec", "podman exec")
        script = script.replace("docker compose", "docker-compose")
        with self.lab.inside(self.name):
            return run("sh", "-ec", script, cwd=self.dir, env=self.environment, timeout=300,
                       stdin=subprocess.DEVNULL).stdout

    def atmctl(self, arguments):
        return self.sh(f"podman exec atmd atmctl {arguments}")

    def expect_status(self, text):
        script = f"podman exec atmd atmctl status 2>&1 | tee /dev/stderr | grep -qF '{text}'"
        wait_for(text, lambda: self.sh(f"{script} && echo found"))

    def start_proxy(self):
        """Starts a web server called haproxy on the host, outside any container."""
        (self.dir / "haproxy").unlink(missing_ok=True)
        (self.dir / "haproxy").symlink_to("/usr/bin/python3")
        self.proxy = self.lab.start(self.name, self.dir / "haproxy", "-m", "http.server", "8081")


class Pair(unittest.TestCase):
    def setUp(self):
        self.lab = self.enterContext(Lab(CONF, "--no-daemons", "--gateway"))
        self.first, self.second = (Host(self, self.lab, name) for name in self.lab.atms)
        for host in self.first, self.second:
            host.start_proxy()

    def start(self, conf=CONF):
        (self.first.dir / "clusterserver/clusterserver.conf").write_text(conf)
        self.token = re.search(r"ATM1-atm-\S+", self.first.sh(INIT))[0]
        self.second.sh(JOIN.replace("ATM1-atm-...", self.token))

    def find_roles(self):
        """Waits until the cluster is OK. Returns the owner of the address, and the other host."""
        self.first.atmctl("wait ok")
        (owner,) = wait_for("an owner", lambda: find_owners(self.lab, FLOATING))
        return sorted([self.first, self.second], key=lambda host: host.mac != owner)

    def test_the_address_falls_silent_and_moves_however_the_container_ends(self):
        self.start()
        for host in self.first, self.second:
            self.assertNotIn("ATM1-", host.sh("podman logs atmd 2>&1"))
        # https://github.com/hashicorp/docker-consul/issues/136
        self.assertEqual(self.first.sh("podman exec atmd stat -c %U:%u /proc/$(podman inspect "
                                       "--format '{{.State.Pid}}' atmd)"), "atmd:65410\n")
        self.first.sh("podman exec atmd which curl jq vi")
        self.assertNotIn("BPF", self.first.atmctl("status"))
        # https://github.com/acassen/keepalived/issues/672, 2201 and 383
        for ending in ["podman kill atmd", "podman rm --force --time 0 atmd",
                       "podman rm --force atmd", "docker compose down"]:
            with self.subTest(ending):
                active, backup = self.find_roles()
                active.sh(ending)
                self.assertEqual(wait_for_move(self.lab, FLOATING, active.mac), backup.mac)
                addresses = lambda: self.lab.run(active.name, "ip", "-brief", "address").stdout
                wait_for("the address to leave", lambda: FLOATING not in addresses())
                active.sh("docker compose up --detach")

        with self.subTest("a paused container keeps the address, but does not reply"):
            active, backup = self.find_roles()
            active.sh("podman pause atmd")
            # Without its lifetime, only the fence can silence the address.
            self.lab.run(active.name, "ip", "address", "replace", f"{FLOATING}/24", "dev", "eth0")
            self.assertEqual(wait_for_move(self.lab, FLOATING, active.mac), backup.mac)
            self.lab.run(active.name, "ip", "address", "delete", f"{FLOATING}/24", "dev", "eth0")
            active.sh("podman unpause atmd")

        with self.subTest("Track process sees the host"):
            active, backup = self.find_roles()
            self.lab.stop(active.proxy)
            self.assertEqual(wait_for_move(self.lab, FLOATING, active.mac), backup.mac)
            active.start_proxy()

        with self.subTest("or says that it cannot"):
            _, backup = self.find_roles()
            backup.compose.write_text(backup.compose.read_text().replace("pid: host", ""))
            # Compose 1 does not notice a change of this line.
            backup.sh("docker compose up --detach --force-recreate")
            backup.expect_status("`pid: host`")

        with self.subTest("the clean-up removes the fence of a killed container"):
            programs = lambda: list_programs(self.lab, backup.name)
            # As PID 1, it always has the same process ID: keepalived#1527.
            backup.sh("podman kill atmd; podman start atmd; podman exec atmd atmctl wait active")
            # The other ATM is active, so that wait may end before this one has attached its fence.
            wait_for("the fence", lambda: "atm_fence" in programs())
            backup.sh("podman kill atmd")
            self.assertIn("atm_fence", programs())
            backup.sh("docker compose run -T --rm atmd --clean-up")
            self.assertEqual(programs(), set())
            filters = self.lab.run(backup.name, *"tc filter show dev eth0 egress".split())
            self.assertEqual(filters.stdout, "")

    def test_containers_balance_and_serve(self):
        for host in self.first, self.second:
            (host.dir / "name").write_text(host.name)
            self.lab.start(host.name, "python3", "-m", "http.server", "-d", host.dir, "80",
                           stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.start(CONF + BALANCED)
        names = lambda: {fetch(self.lab, "10.1.0.100/name") for _ in range(20)}
        wait_for("both servers", lambda: names() == {"atm1", "atm2"})
        self.assertEqual(self.first.sh("podman stop atmd >&2; podman wait atmd"), "0\n")

    def test_a_lost_host_is_replaced(self):
        """https://github.com/etcd-io/etcd/issues/2780"""
        self.start()
        self.assertIn("down --volumes", self.second.sh("! podman exec atmd atmctl leave 2>&1"))
        self.find_roles()
        self.second.sh("podman rm --force --time 0 atmd; rm clusterserver/*")
        refused = self.second.sh("! ATM_INIT=yes docker compose run -T --rm atmd 2>&1")
        self.assertIn("down --volumes", refused)
        self.second.sh("docker compose down --volumes")
        wait_for("the removal", lambda: self.first.atmctl("atm forget 10.1.0.2 --force"))
        self.second.sh(JOIN.replace("ATM1-atm-...", self.token))

    def test_wrong_files_start_nothing(self):
        host = self.first
        start = "! timeout 30 docker compose run -T --rm atmd 2>&1"
        init = f"export ATM_INIT=yes; {start}"
        self.assertIn("clusterserver.conf: No such file", host.sh(init))
        (host.dir / "clusterserver/clusterserver.conf").write_text(CONF)
        # https://github.com/hashicorp/docker-consul/issues/20
        self.assertIn("chown -R root:", host.sh(f"chown -R 1000 clusterserver; {init}"))
        # A setup that was killed before its last step: https://github.com/etcd-io/etcd/issues/2877
        host.sh("""chown -R root: clusterserver
            docker compose run -T --rm --entrypoint atmctl atmd init --no-start
            rm clusterserver/cluster.key""")
        self.assertIn("set ATM_INIT=yes", host.sh(start))
        self.assertIn("unmask=", host.sh(f"sed -i /systempaths/d compose.yaml; {init}"))

    def test_wrong_variables_start_nothing(self):
        self.start()
        host = self.first
        host.sh("docker compose down --volumes; cd clusterserver; rm cluster.key atmd.toml")
        for variables, complaint in [
            ("", "set ATM_INIT=yes on the first host"),
            ("ATM_INIT=true", "set it to yes"),
            ("ATM_INIT=yes ATM_JOIN=10.1.0.2", "not both"),
            ("ATM_JOIN=10.1.0.2", "needs ATM_TOKEN"),
            ("ATM_JOIN=10.1.0.2 ATM_TOKEN=secret", "token"),
        ]:
            with self.subTest(variables):
                output = host.sh(f"! {variables} docker compose run -T --rm atmd 2>&1")
                self.assertIn(complaint, output)
                self.assertEqual(os.listdir(host.dir / "clusterserver"), ["clusterserver.conf"])
                self.assertEqual(find_owners(self.lab, FLOATING), {self.second.mac})

        with self.subTest("a second cluster, from a host that has lost everything, waits"):
            host.sh("ATM_INIT=yes docker compose up --detach")
            host.expect_status("migration mode")
            self.assertEqual(find_owners(self.lab, FLOATING), {self.second.mac})


if __name__ == "__main__":
    unittest.main()
