"""Lab hosts that run a whole Debian release in qemu: its kernel, its systemd and its tools.

The emulation needs no KVM, and also runs arm64. Each system's disk is kept in target/systems until
PACKAGES changes.
"""

import base64
import json
import shutil
import socket
import subprocess
import time
from typing import NamedTuple

from lab import TARGET, CommandFailed, run, wait_for

PACKAGES = ("systemd-sysv,udev,qemu-guest-agent,dbus,ca-certificates,iproute2,nftables,procps,"
            "passwd,netbase")
CODENAMES = {11: "bullseye", 12: "bookworm", 13: "trixie"}
QEMU = {
    "amd64": ["qemu-system-x86_64", "-machine", "q35", "-cpu", "max"],
    # Emulating the default algorithm of pointer authentication is very slow.
    "arm64": ["qemu-system-aarch64", "-machine", "virt", "-cpu", "neoverse-n1"],
}
CONSOLE = {"amd64": "ttyS0", "arm64": "ttyAMA0"}
# The time limit of a boot or a command, in seconds.
PATIENCE = 900


class System(NamedTuple):
    release: int
    arch: str

    def __str__(self):
        return f"debian-{self.release}-{self.arch}"

    def build(self):
        """Returns a directory with the system's `disk`, `vmlinuz` and `initrd.img`."""
        image = TARGET / "systems" / str(self)
        stamp = image / "packages"
        if stamp.exists() and stamp.read_text() == PACKAGES:
            return image
        print(f"building {image}", flush=True)
        shutil.rmtree(image, ignore_errors=True)
        image.mkdir(parents=True)
        mirror = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").stdout
        # A machine without systemd has not registered the emulator for the packages' scripts.
        run("unshare", "--mount", "--pid", "--fork", "--mount-proc", "sh", "-ec", f"""
            if [ {self.arch} = arm64 ]; then
                cd /proc/sys/fs
                mountpoint -q binfmt_misc || mount -t binfmt_misc none binfmt_misc
                [ -e binfmt_misc/qemu-aarch64 ] ||
                    cat /usr/lib/binfmt.d/qemu-aarch64.conf > binfmt_misc/register
            fi
            cd {image}
            mmdebstrap --variant=apt --architectures={self.arch} --skip=check/qemu \
                --include={PACKAGES},linux-image-cloud-{self.arch} \
                {CODENAMES[self.release]} root {mirror.split()[0]}
            cp root/boot/vmlinuz-* vmlinuz
            cp root/boot/initrd.img-* initrd.img
            mke2fs -q -t ext4 -d root disk 3G
            rm -rf --one-file-system root
            """, timeout=3600)
        stamp.write_text(PACKAGES)
        return image


class VirtualMachine:
    """Takes the place of a lab host, with its address. The files in `files` appear in /mnt."""

    def __init__(self, lab, name, system, files):
        self.lab, self.name, self.system, self.files = lab, name, system, files
        self.dir = lab.scratch / name
        self.mac = f"52:54:00:00:00:{list(lab.hosts).index(name) + 1:02x}"

    def __enter__(self):
        """Powers the machine on. Call `wait_for_boot` next."""
        lab, image = self.lab, self.system.build()
        self.dir.mkdir()
        run("mke2fs", "-q", "-t", "ext4", "-d", self.files, self.dir / "files", "500M")
        self.network = lab.run(self.name, "sh", "-ec", """
            ip -4 -o address show eth0 | awk '{ print "ip address add " $4 " dev eth0" }'
            ip -4 route show default | sed 's/^/ip route add /'
            sysctl -qw net.ipv6.conf.all.disable_ipv6=1 net.ipv6.conf.default.disable_ipv6=1
            ip address flush eth0
            ip tuntap add tap0 mode tap
            ip link add bridge0 up type bridge
            ip link set eth0 master bridge0
            ip link set tap0 master bridge0 up""").stdout
        options = f"root=/dev/vda rw console={CONSOLE[self.system.arch]} net.ifnames=0 " \
                  f"systemd.hostname={self.name} systemd.default_timeout_start_sec={PATIENCE}"
        self.process = lab.start(
            self.name, *QEMU[self.system.arch], "-m", "1G", "-nodefaults", "-display", "none",
            "-serial", f"file:{self.dir}/console", "-kernel", image / "vmlinuz",
            "-initrd", image / "initrd.img", "-append", options,
            "-drive", f"file={image}/disk,format=raw,if=virtio,snapshot=on",
            "-drive", f"file={self.dir}/files,format=raw,if=virtio",
            "-netdev", "tap,id=lan,ifname=tap0,script=no,downscript=no",
            "-device", f"virtio-net-pci,netdev=lan,mac={self.mac},romfile=",
            "-device", "virtio-rng-pci", "-device", "virtio-serial-pci",
            "-chardev", f"socket,id=agent,path={self.dir}/agent,server=on,wait=off",
            "-device", "virtserialport,chardev=agent,name=org.qemu.guest_agent.0",
            stdin=subprocess.DEVNULL)
        return self

    def __exit__(self, *_):
        self.cut_power()

    def wait_for_boot(self):
        def console():
            assert self.process.poll() is None, "qemu has exited"
            return (self.dir / "console").read_text(errors="replace")

        wait_for("the login prompt", lambda: "login:" in console(), PATIENCE, [FileNotFoundError])
        with socket.socket(socket.AF_UNIX) as agent:
            agent.settimeout(PATIENCE)
            agent.connect(str(self.dir / "agent"))
            self.agent = agent.makefile("rw")
        self.sh(f"mount /dev/vdb /mnt; ip link set eth0 up\n{self.network}")

    def cut_power(self):
        self.lab.stop(self.process)
        if hasattr(self, "agent"):
            self.agent.close()

    def sh(self, script):
        """Runs a script as root in /mnt, and returns its output. Raises CommandFailed."""
        argv = ["-ec", f"export PATH=/usr/sbin:/usr/bin:/sbin:/bin; cd /mnt\n{script}"]
        started = self._call("guest-exec", {"path": "/bin/sh", "arg": argv, "capture-output": True})
        deadline = time.monotonic() + PATIENCE
        while not (status := self._call("guest-exec-status", started))["exited"]:
            assert time.monotonic() < deadline, f"{script}: still running"
            time.sleep(0.2)
        out, err = (base64.b64decode(status.get(f"{it}-data", "")).decode()
                    for it in ("out", "err"))
        if status.get("exitcode") != 0:
            raise CommandFailed(f"{self.name}: {script}: exit {status.get('exitcode')}\n{out}{err}")
        return out.strip()

    def _call(self, command, arguments):
        """Makes a call of the QEMU Guest Agent Protocol."""
        print(json.dumps({"execute": command, "arguments": arguments}), file=self.agent, flush=True)
        reply = json.loads(self.agent.readline())
        assert "return" in reply, reply
        return reply["return"]
