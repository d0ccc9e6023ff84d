"""Bare Debian 12 hosts that boot a real systemd in the network of a lab, and the package for them.

$ATM_DEB names the package; without it, the debug programs are packaged. Debian is kept in
target/debian-12 until CACHED changes.
"""

import atexit
import functools
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lab import PROGRAMS, ROOT, TARGET, run, wait_for

IMAGE = TARGET / "debian-12"
CACHED = ("iproute2 nftables procps dbus curl jq python3 keepalived haproxy rpm "
          "openssh-server python3-apt ufw firewalld netbase fail2ban logrotate")
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "DEBIAN_FRONTEND": "noninteractive"}
FILE = "/etc/clusterserver/clusterserver.conf"
SETTINGS = "/etc/clusterserver/atmd.toml"


@functools.cache
def make_scratch():
    scratch = tempfile.mkdtemp(prefix="atm-packages-")
    atexit.register(shutil.rmtree, scratch)
    return Path(scratch)


@functools.cache
def build_package(kind="deb"):
    """Returns the path of the package: `deb` or `rpm`."""
    if given := os.environ.get(f"ATM_{kind.upper()}"):
        return Path(shutil.copy(given, make_scratch() / f"atm_given.{kind}"))
    built = run(ROOT / "packaging/build", "--debug", kind, PROGRAMS, make_scratch(), timeout=600)
    return Path(built.stdout.strip())


@functools.cache
def unpack_package():
    """Returns a directory with the files of the Debian package."""
    run("dpkg-deb", "--raw-extract", build_package(), make_scratch() / "files")
    return make_scratch() / "files"


@functools.cache
def build_newer_package():
    """Returns a Debian package with a higher version, and another default atmd.toml."""
    files, newer = unpack_package(), make_scratch() / "newer.deb"
    run("sed", "-i", "/^Version:/s/$/+1/", files / "DEBIAN/control")
    run("sed", "-i", "1i # A newer version.", files / "usr/share/atm/atmd.toml")
    run("dpkg-deb", "-Znone", "--build", files, newer)
    return newer


def download_debian():
    """Builds the Debian image. The hosts are offline, so apt's cache is filled in advance."""
    if (IMAGE / "cached").exists() and (IMAGE / "cached").read_text() == CACHED:
        return
    new = IMAGE.with_suffix(".new")
    shutil.rmtree(new, ignore_errors=True)
    mirror = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").stdout
    run("unshare", "--mount", "--pid", "--fork", "sh", "-ec", f"""
        debootstrap --variant=minbase --include=systemd,ca-certificates \
            bookworm {new} {mirror.split()[0]}
        echo 'APT::Get::Assume-Yes "true";' > {new}/etc/apt/apt.conf.d/yes
        echo force-unsafe-io > {new}/etc/dpkg/dpkg.cfg.d/fast
        chroot {new} sh -ec 'apt-get clean; apt-get update
            apt-get install --download-only {CACHED}'
        """, timeout=1800)
    (new / "cached").write_text(CACHED)
    shutil.rmtree(IMAGE, ignore_errors=True)
    new.rename(IMAGE)


class Machine:
    """A lab host with its own disk and a copy of the package in /root."""

    def __init__(self, lab, name, package=None):
        self.package = package or build_package()
        self.lab, self.name, self.disk = lab, name, lab.scratch / name
        self.disk.mkdir()
        download_debian()

    def __enter__(self):
        self.boot()
        shutil.copy(self.package, self.path("/root"))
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

    def append(self, path, text):
        with self.path(path).open("a") as file:
            file.write(text)

    def unit(self, name):
        return self.sh(f"systemctl show --value --property {name} atmd")

    def log(self):
        return self.sh("journalctl --unit atmd")

    def status(self):
        return json.loads(self.sh("atmctl --output json status"))

    def rights(self):
        """Returns the daemon's user and its permitted capabilities."""
        pid = self.unit("MainPID")
        return self.sh(f"ps -o user= {pid}; sed -n s/^CapPrm://p /proc/{pid}/status").split()

    def describe_network(self):
        return self.sh("ip -4 -br address; ip rule; ip -6 rule; nft list ruleset; "
                       "ip route show table all type throw; "
                       "sysctl -a -r 'arp_|rp_filter'")


def list_programs(lab, host):
    """Returns the names of the fence and the guard, if they are attached to the host's eth0.

    From Linux 6.6 on they are tcx programs, which tc does not list. atmd notes each by a route.
    """
    shown = lab.run(host, "sh", "-ec", "tc filter show dev eth0 ingress; "
                    "tc filter show dev eth0 egress; ip route show table all type throw").stdout
    signs = {"atm_fence": r"0x41540002|throw 32\.0\.\S+ table 7418",
             "atm_guard": r"0x41540003|throw 48\.0\.\S+ table 7418"}
    return {name for name, sign in signs.items() if re.search(sign, shown)}


def fetch(lab, url):
    return lab.run("client", "curl", "-fsSk", "--noproxy", "*", "-m", "2", url).stdout


def at_once(hosts, script):
    with ThreadPoolExecutor() as pool:
        return list(pool.map(lambda host: host.sh(script), hosts))
