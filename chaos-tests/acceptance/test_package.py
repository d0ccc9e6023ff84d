"""The Debian package on bare Debian 12 hosts that boot a real systemd: `make test-package`.

$ATM_DEB names the package; without it, the debug programs are packaged. The commands are those of
docs/how-to/install.md. Debian is downloaded once, to target/debian-12.
"""

import http.server
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab import PROGRAMS, ROOT, TARGET, Lab, run, wait_for

IMAGE = TARGET / "debian-12"
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin", "DEBIAN_FRONTEND": "noninteractive"}
FILE = "/etc/clusterserver/clusterserver.conf"
SETTINGS = "/etc/clusterserver/atmd.toml"
VIP = "10.1.0.100"


def configuration(count):
    """A web farm of `count` hosts, each both ATM and server."""

    def each(line):
        return "\n".join(line.format(n=n) for n in range(1, count + 1))

    return f"""\
Services
  Service www tcp:80 http
EndServices
Servers
{each("  Server web{n} 10.1.0.{n} tunnel")}
EndServers
ServerPool Web
{each("  AddServer web{n} www/1")}
  CheckPortFrequency 2
  CheckPortTimeout 2
EndServerPool
AtmPool ATMs
{each("  AddAtm 10.1.0.{n}")}
EndAtmPool
VirtualHost {VIP}
  AddAtmPool ATMs
  AddServerPool Web
EndVirtualHost
"""


def documented(heading):
    """Returns the commands of a section of the page."""
    page = (ROOT / "docs/how-to/install.md").read_text()
    section = page.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return "\n".join(re.findall(r"^    (.+)", section, re.M))


def setUpModule():
    global PACKAGE, NEWER, FILES
    if os.geteuid() != 0:
        raise unittest.SkipTest("the acceptance tests need root")
    scratch = Path(unittest.enterModuleContext(tempfile.TemporaryDirectory()))
    PACKAGE, NEWER, FILES = scratch / "atm_1.deb", scratch / "atm_2.deb", scratch / "files"
    if "ATM_DEB" in os.environ:
        shutil.copy(os.environ["ATM_DEB"], PACKAGE)
    else:
        run("env", "ATMD_BYTES_LIMIT=500000000", ROOT / "packaging/build-deb", PROGRAMS,
            "--fast", "--output", PACKAGE, timeout=600)
    run("dpkg-deb", "--raw-extract", PACKAGE, FILES)
    run("sed", "-i", "/^Version:/s/$/+1/", FILES / "DEBIAN/control")
    run("dpkg-deb", "-Znone", "--build", FILES, NEWER)
    if not IMAGE.exists():
        download_debian()


def download_debian():
    """The hosts have no way out. So apt's cache gets what they install, and nothing installs it."""
    new = IMAGE.with_suffix(".new")
    shutil.rmtree(new, ignore_errors=True)
    mirror = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").stdout
    run("unshare", "--mount", "--pid", "--fork", "sh", "-ec", f"""
        debootstrap --variant=minbase --include=systemd bookworm {new} {mirror.split()[0]}
        echo 'APT::Get::Assume-Yes "true";' > {new}/etc/apt/apt.conf.d/yes
        echo force-unsafe-io > {new}/etc/dpkg/dpkg.cfg.d/fast
        chroot {new} sh -ec 'apt-get clean; apt-get update; apt-get install --download-only \
            iproute2 nftables procps ca-certificates dbus curl busybox'
        """, timeout=1800)
    new.rename(IMAGE)


class Machine:
    """A host of a lab with a disk of its own, on which the package lies in /root."""

    def __init__(self, lab, name):
        self.lab, self.name, self.disk = lab, name, lab.scratch / name
        self.disk.mkdir()

    def __enter__(self):
        self.boot()
        shutil.copy(PACKAGE, self.path("/root"))
        return self

    def __exit__(self, *_):
        self.cut_power()

    def boot(self):
        pid = self.disk / "pid"
        pid.write_text("")
        script = Path(__file__).resolve().with_name("boot.sh")
        self.process = self.lab.start(self.name, "unshare", "--mount", "sh", script,
                                      IMAGE, self.disk, self.name)
        self.pid = int(wait_for("systemd", pid.read_text))
        wait_for("the end of the boot", lambda: self.sh("systemctl is-active multi-user.target"))

    def cut_power(self):
        if self.process.poll() is None:
            os.kill(self.pid, signal.SIGKILL)
            self.process.wait()

    def path(self, path):
        return Path(f"/proc/{self.pid}/root{path}")

    def sh(self, script):
        return run("nsenter", "--all", "--target", self.pid, "sh", "-ec", f"cd /root\n{script}",
                   env=ENVIRONMENT, stdin=subprocess.DEVNULL, timeout=600).stdout.strip()

    def unit(self, name):
        return self.sh(f"systemctl show --value --property {name} atmd")

    def log(self):
        return self.sh("journalctl --unit atmd")

    def status(self):
        return json.loads(self.sh("atmctl --output json status"))

    def upgrade(self):
        shutil.copy(NEWER, self.path("/root") / PACKAGE.name)
        self.sh(documented("Upgrade"))

    def describe_network(self):
        return self.sh("ip -4 -br address; ip rule; ip -6 rule; nft list ruleset; "
                       "sysctl -a -r 'arp_|rp_filter'")


def fetch(lab, url):
    return lab.run("client", "curl", "-fsSk", "--noproxy", "*", "-m", "2", url).stdout


class Contents(unittest.TestCase):
    def test_man_pages_have_their_text_and_no_roff_warning(self):
        for page, text in [("atmd", "--clean-up"), ("atmd.toml", "peer_listen"),
                           ("clusterserver.conf", "EndVirtualHost"), ("atmctl", "failover"),
                           ("smtpAgent", "--starttls")]:
            shown = run("man", "--warnings", "-M", FILES / "usr/share/man", page)
            self.assertIn(text, shown.stdout)
            self.assertEqual(shown.stderr, "", page)

    def test_bash_completes_commands(self):
        script = f"""source {FILES}/usr/share/bash-completion/completions/atmctl
            COMP_WORDS=(atmctl fai) COMP_CWORD=1; _atmctl atmctl fai atmctl; echo $COMPREPLY"""
        self.assertEqual(run("bash", "-c", script).stdout, "failover\n")

    def test_programs_are_stripped_and_agents_are_links(self):
        for program in ["sbin/atmd", "bin/atmctl", "bin/atm-agent"]:
            self.assertNotIn(".symtab", run("readelf", "-S", FILES / "usr" / program).stdout)
        agents = list(FILES.glob("usr/bin/*Agent"))
        self.assertEqual([os.readlink(agent) for agent in agents], ["atm-agent"] * 8)
        for agent in agents:
            self.assertIn(f"Usage: {agent.name} ", run(agent, "--help").stdout)


class OneHost(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        self.lab = self.enterContext(Lab(configuration(1), "--no-daemons"))
        self.host = self.enterContext(Machine(self.lab, "atm1"))

    def test_install_upgrade_remove_purge(self):
        host = self.host
        # `apt-get satisfy` installs the dependencies, so that only our own traces are compared.
        depends = run("dpkg-deb", "--field", PACKAGE, "Depends").stdout.strip()
        host.sh(f"echo 'APT::Install-Recommends 0;' > /etc/apt/apt.conf.d/few\n"
                f"apt-get satisfy '{depends}'")
        traces = "find /etc /usr /var/lib /run/atm* | sort; cat /etc/passwd /etc/group"
        before, network = set(host.sh(traces).splitlines()), host.describe_network()

        host.sh(documented("Install it"))
        self.assertEqual(host.unit("ActiveState"), "inactive")
        self.assertEqual(host.unit("UnitFileState"), "disabled")
        self.assertEqual(host.sh("systemd-analyze verify --man=no atmd.service 2>&1"), "")
        host.sh("atmctl config check /usr/share/doc/atm/examples/three-atms.conf")
        host.path(FILE).write_text(configuration(1))
        host.sh("cd /etc/clusterserver; atmctl pki init")
        host.sh(documented("Start") + "\natmctl wait active")
        host.sh("runuser -u nobody -g atm atmctl status")
        self.assertIn("only root", host.sh("! runuser -u atm-script atmctl status 2>&1"))

        pid, settings = host.unit("MainPID"), host.path(SETTINGS).read_text()
        host.upgrade()
        self.assertNotIn(host.unit("MainPID"), [pid, "0"])
        self.assertEqual(host.path(SETTINGS).read_text(), settings)

        host.sh("systemctl stop atmd; dpkg -i atm_*.deb")
        self.assertEqual(host.unit("ActiveState"), "inactive")
        host.sh("systemctl start atmd; atmctl wait active")
        host.sh(documented("Remove") + "\n! pidof atmd")
        self.assertEqual(host.describe_network(), network)
        host.sh(f"ls {FILE} {SETTINGS} /var/lib/atmd/identity.toml")

        # The worst case for a purge: a killed atmd has left everything in place.
        host.sh(documented("Install it") + "\nsystemctl start atmd; atmctl wait active")
        wait_for("the VIP on lo", lambda: VIP in host.sh("ip address show lo"))
        host.sh("mkdir /run/systemd/system/atmd.service.d; cd /run/systemd/system/atmd.service.d\n"
                "printf '[Service]\nKillSignal=KILL' > kill.conf\n"
                "systemctl daemon-reload; systemctl stop atmd")
        self.assertIn("atm_guard", host.describe_network())
        host.sh(documented("Purge"))
        self.assertEqual(set(host.sh(traces).splitlines()), before)
        self.assertEqual(host.describe_network(), network)

    def test_the_unit_in_trouble(self):
        host = self.host
        host.sh(documented("Install it"))

        with self.subTest("a missing configuration is reported, and not tried again"):
            host.sh("! systemctl start atmd")
            self.assertEqual(host.unit("ActiveState"), "failed")
            wait_for("the reason", lambda: FILE in host.log())

        with self.subTest("it is ready while it waits for the other ATMs, and survives a reload"):
            host.path(FILE).write_text(configuration(3))
            host.sh(documented("Start") + "\nsystemctl reload atmd")
            wait_for("the reason", lambda: "waiting for a majority" in host.log())
            self.assertEqual((host.unit("ActiveState"), host.unit("NRestarts")), ("active", "0"))

        host.sh("systemctl stop atmd; rm -r /var/lib/atmd")
        host.path("/root/notify").write_text('#!/bin/sh\nsleep 1; echo "$3" >> /root/states\n')
        host.path(FILE).write_text("Notify /root/notify\n" + configuration(1))
        host.sh("chmod +x notify; systemctl start atmd; atmctl wait active")

        # https://github.com/haproxy/haproxy/issues/538
        with self.subTest("the reload of a broken file fails visibly, and changes nothing"):
            pid = host.unit("MainPID")
            host.sh(f"sed -i '1i Nonsense' {FILE}; ! systemctl reload atmd")
            wait_for("the line of the error", lambda: f"{FILE}:1:" in host.log())
            host.sh(f"sed -i 1d {FILE}")
            self.assertEqual(host.unit("MainPID"), pid)

        # https://github.com/acassen/keepalived/issues/2239
        with self.subTest("a stop lets the Notify program finish, and is no failure"):
            wait_for("MASTER", lambda: host.sh("grep MASTER states"))
            self.assertEqual(host.sh("systemctl stop atmd; tail -n 1 states"), "STOP")
            self.assertEqual(host.unit("ActiveState"), "inactive")

        with self.subTest("so does a shutdown"):
            host.sh("rm states; systemctl start atmd")
            wait_for("MASTER", lambda: host.sh("grep MASTER states"))
            os.kill(host.pid, signal.SIGRTMIN + 4)  # poweroff.target, see systemd(1)
            host.process.wait(60)
            self.assertIn("STOP", (host.disk / "upper/root/states").read_text())

        # https://github.com/acassen/keepalived/issues/2514
        # https://github.com/autobase-tech/autobase/issues/8
        with self.subTest("it boots with an empty /run, and long before its interface"):
            host.cut_power()
            self.lab.run("atm1", "sh", "-ec", "ip link set eth0 down; ip link set eth0 name late\n"
                                              "ip address flush late")
            host.boot()
            wait_for("more starts than systemd's limit", lambda: int(host.unit("NRestarts")) > 5)
            host.sh("ip link set late name eth0 up; ip address add 10.1.0.1/24 dev eth0")
            host.sh("atmctl wait active")

        with self.subTest("it comes back after a crash"):
            pid = host.unit("MainPID")
            host.sh(f"kill -9 {pid}")
            wait_for("another atmd", lambda: host.unit("MainPID") not in [pid, "0"])
            host.sh("atmctl wait active")


class Container(unittest.TestCase):
    def test_the_image_serves_with_the_rights_of_its_label(self):
        lab = self.enterContext(Lab(configuration(1), "--no-daemons"))
        files = lab.scratch / "files"
        files.mkdir()
        shutil.copy(PACKAGE, files)
        (files / "clusterserver.conf").write_text(configuration(1))
        (files / "atmd.toml").write_text('interface = "eth0"')
        podman = ["podman", "--root", f"{lab.scratch}/images", "--runroot", f"{lab.scratch}/run",
                  "--runtime", "runc", "--cgroup-manager", "cgroupfs", "--storage-driver", "vfs"]
        run("tar", "-C", IMAGE, "-cf", lab.scratch / "base.tar", ".")
        run(*podman, "import", lab.scratch / "base.tar", "base", timeout=600)
        run(*podman, "build", "--build-arg", "BASE=base", "--network", "host", "--layers=false",
            "--isolation", "chroot", "--tag", "atm", "--file", ROOT / "packaging/Containerfile",
            files, timeout=900)
        label = run(*podman, "inspect", "--format", "{{.Labels.run}}", "atm").stdout
        words = label.replace(" /etc/clusterserver:", f" {files}:").split()[1:-1]
        self.addCleanup(run, *podman, "rm", "--force", "atmd")
        with lab.inside("atm1"):
            # podman's own limits are above those of some machines.
            run(*podman, *words, "--ulimit=nofile=4096", "--ulimit=nproc=4096", "atm", timeout=600)
        lab.start("atm1", "python3", "-m", "http.server", "-d", files, "80",
                  stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.assertIn("eth0", wait_for("an answer", lambda: fetch(lab, f"{VIP}/atmd.toml")))
        run(*podman, "exec", "atmd", "atmctl", "wait", "ok")
        run(*podman, "stop", "atmd")
        self.assertEqual(run(*podman, "wait", "atmd").stdout, "0\n")


class Receiver(http.server.BaseHTTPRequestHandler):
    """Keeps what a webhook or Prometheus posts."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/api/v2/alerts":
            self.server.alerts.extend(alert["labels"] for alert in body)
        else:
            self.server.notifications.append(body)
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


class ThreeHosts(unittest.TestCase):
    def setUp(self):
        self.lab = self.enterContext(Lab(configuration(3), "--no-daemons"))
        self.hosts = {self.lab.address(name): self.enterContext(Machine(self.lab, name))
                      for name in self.lab.atms}
        with self.lab.inside("client"):
            self.receiver = self.enterContext(http.server.ThreadingHTTPServer(("", 9093), Receiver))
        self.receiver.alerts, self.receiver.notifications = [], []
        threading.Thread(target=self.receiver.serve_forever).start()
        self.addCleanup(self.receiver.shutdown)

    def everywhere(self, script):
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda host: host.sh(script), self.hosts.values()))

    def start_prometheus(self):
        file = self.lab.scratch / "prometheus.yml"
        file.write_text(json.dumps({
            "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
            "rule_files": [f"{FILES}/usr/share/atm/monitoring/alerts.yml"],
            "alerting": {"alertmanagers": [{"static_configs": [{"targets": ["127.0.0.1:9093"]}]}]},
            "scrape_configs": [{"job_name": "atm", "static_configs": [
                {"targets": [f"{address}:9410" for address in self.hosts]}]}],
        }))
        self.lab.start("client", "prometheus", f"--config.file={file}", "--log.level=error",
                       f"--storage.tsdb.path={self.lab.scratch}/series")
        url = "http://127.0.0.1:9090/api/v1/query?query=sum(up)==3"
        wait_for("three scraped ATMs", lambda: json.loads(fetch(self.lab, url))["data"]["result"])

    def test_from_apt_install_to_the_alert(self):
        lab, first, receiver = self.lab, self.hosts["10.1.0.1"], self.receiver
        self.everywhere("apt-get install busybox; hostname > /srv/index.html\n"
                        "systemd-run busybox httpd -f -h /srv")

        began = time.monotonic()
        self.everywhere(documented("Install it"))
        installed = time.monotonic()
        key = first.sh("atmctl pki init >&2; cat cluster.key")
        self.everywhere(f"""echo '{configuration(3)}' > {FILE}
            (umask 077; echo '{key}' > /etc/clusterserver/cluster.key)
            echo 'metrics_listen = "0.0.0.0:9410"' >> {SETTINGS}
            {documented("Start")}""")
        self.assertIn(wait_for("an answer", lambda: fetch(lab, VIP)).strip(), lab.atms)
        print(f"\nfrom apt-get install to the first answer: {time.monotonic() - began:.1f} s, "
              f"of which apt took {installed - began:.1f} s", flush=True)

        link = re.search(r"https://\S+", first.sh("atmctl wait whole; atmctl console"))[0]
        self.assertIn("console.js", fetch(lab, link))

        for host in self.hosts.values():
            host.upgrade()
        first.sh("atmctl wait ok")

        self.everywhere(f"""apt-get install --no-install-recommends curl
            echo 'url = {lab.address("client")}:9093' > /etc/clusterserver/webhook.conf""")
        self.start_prometheus()
        first.sh(f"echo 'Notify /usr/share/atm/notify/webhook user=atm-script' >> {FILE}\n"
                 "systemctl reload atmd")

        def masters():
            return {sent["atm"] for sent in receiver.notifications if sent["state"] == "MASTER"}

        dead = first.status()["active"]
        wait_for("the reload to take effect", lambda: masters() == {dead})
        labels = {"alertname": "AtmDown", "instance": f"{dead}:9410"}.items()

        def is_alerted():
            return any(labels <= alert.items() for alert in receiver.alerts)

        self.assertFalse(is_alerted())
        killed = time.monotonic()
        lab.fault("cut", self.hosts[dead].name)
        self.hosts[dead].cut_power()
        (successor,) = wait_for("the notification", lambda: masters() - {dead})
        notified = time.monotonic()
        self.assertEqual(self.hosts[successor].status()["active"], successor)
        # It was a unit of its own that got this JSON on its standard input.
        self.hosts[successor].sh("journalctl | grep 'Started run-.*notify/webhook.* MASTER'")
        wait_for("an answer after the takeover", lambda: fetch(lab, VIP))
        wait_for("the alert", is_alerted, seconds=180)
        print(f"after the power cut: notification {notified - killed:.1f} s, "
              f"alert {time.monotonic() - killed:.0f} s", flush=True)


if __name__ == "__main__":
    unittest.main()
