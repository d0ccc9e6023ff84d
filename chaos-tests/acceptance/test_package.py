"""The Debian package on bare Debian 12 hosts that boot a real systemd.

Run with `make acceptance ONLY=package`.

The commands are taken from the pages in docs. machines.py says which package is tested.
"""

import http.server
import json
import os
import re
import shutil
import signal
import stat
import subprocess
import threading
import time
import unittest

from aiosmtpd.controller import Controller

from browser import Browser
from lab import ROOT, Lab, read_blocks, read_tagged_blocks, run, wait_for
from machines import (FILE, SETTINGS, Machine, at_once, build_newer_package, build_package,
                      download_debian, fetch, list_programs, unpack_package)
from test_import import FARM
from test_notify import Relay

NOTIFY = "/etc/clusterserver/programs/notify"
VIP = "10.1.0.100"
# The user and the capabilities NET_BIND_SERVICE, NET_ADMIN, NET_RAW and BPF.
UNPRIVILEGED = ["atmd", "0000008000003400"]
MONITOR = "how-to/monitor.md"
KEEPALIVED = "how-to/coming-from-keepalived.md"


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
ServerPool Web fall=1
{each("  AddServer web{n} www/1")}
  CheckPortFrequency 2
  CheckPortTimeout 2
  CheckServerFrequency 30
  CheckServerTimeout 10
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
    """Returns the commands of a section of install.md."""
    (commands,) = read_blocks("how-to/install.md", heading)
    return commands


def upgrade(host):
    shutil.copy(build_newer_package(), host.path("/root") / PACKAGE.name)
    host.sh(documented("Upgrade"))


def setUpModule():
    global PACKAGE, FILES
    if os.geteuid() != 0:
        raise unittest.SkipTest("the acceptance tests need root")
    PACKAGE, FILES = build_package(), unpack_package()
    download_debian()


def serve(lab, host, folder):
    lab.start(host, "python3", "-m", "http.server", "-d", folder, "80",
              stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


class Contents(unittest.TestCase):
    def test_man_pages_have_their_text_and_no_roff_warning(self):
        for page, text in [("atmd", "--clean-up"), ("atmd.toml", "peer_listen"),
                           ("clusterserver.conf", "EndVirtualHost"), ("atmctl", "switchover"),
                           ("smtpAgent", "--starttls")]:
            shown = run("man", "--warnings", "-M", FILES / "usr/share/man", page)
            self.assertIn(text, shown.stdout)
            self.assertEqual(shown.stderr, "", page)

    def test_lintian_finds_no_error_and_no_warning(self):
        run("lintian", "--allow-root", "--fail-on", "error,warning", PACKAGE, timeout=600)

    def test_the_installed_documents_have_no_dead_link(self):
        links = [(page, link) for page in FILES.glob("usr/share/**/*.md")
                 for link in re.findall(r"\]\(([^)#:]+)[)#]", page.read_text())]
        self.assertGreater(len(links), 300)
        dead = [f"{page.relative_to(FILES)}: {link}" for page, link in links
                if not (page.parent / link).exists()]
        self.assertEqual(dead, [])

    def test_both_packages_have_the_same_files(self):
        listed = run("rpm", "--query", "--queryformat", "[%{FILEMODES:perms} %{FILENAMES}\n]",
                     "--package", build_package("rpm")).stdout.splitlines()
        rpm = {line for line in listed if not line.startswith("d")}
        deb = {f"{stat.filemode(file.lstat().st_mode)} /{file.relative_to(FILES)}"
               for top in ("etc", "usr") for file in FILES.glob(f"{top}/**/*") if not file.is_dir()}
        self.assertEqual(sorted(line.split(" /usr/share/")[-1] for line in rpm ^ deb), [
            "doc/atm/changelog.Debian.gz", "doc/atm/copyright", "licenses/atm/LICENSE",
            "lintian/overrides/atm", "zsh/site-functions/_atmctl", "zsh/vendor-completions/_atmctl",
        ])

    def test_bash_completes_commands(self):
        script = f"""source {FILES}/usr/share/bash-completion/completions/atmctl
            COMP_WORDS=(atmctl swi) COMP_CWORD=1; _atmctl atmctl swi atmctl; echo $COMPREPLY"""
        self.assertEqual(run("bash", "-c", script).stdout, "switchover\n")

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
        host.sh(documented("Start from files") + "\natmctl wait active")
        host.sh("runuser -u nobody -g atm atmctl status")
        self.assertIn("run as root", host.sh("! runuser -u atm-script atmctl status 2>&1"))
        self.assertEqual(host.rights(), UNPRIVILEGED)

        # An older atmd ran as root, and has left its data to root.
        settings = host.path(SETTINGS).read_text()
        host.append(SETTINGS, 'user = "root"\n')
        host.sh("systemctl stop atmd; chown -R root: /var/lib/atmd\n"
                "systemctl start atmd; atmctl wait active")
        self.assertEqual(host.rights()[0], "root")
        host.path(SETTINGS).write_text(settings)

        pid = host.unit("MainPID")
        upgrade(host)
        host.sh("atmctl wait active")
        self.assertEqual(host.rights(), UNPRIVILEGED)
        self.assertEqual(host.sh("find /var/lib/atmd ! -user atmd"), "")
        self.assertNotIn(host.unit("MainPID"), [pid, "0"])
        self.assertEqual(host.path(SETTINGS).read_text(), settings)

        # Going back from a package that refuses to start must start atmd again.
        # https://github.com/opensearch-project/opensearch-build/issues/3891
        host.append(SETTINGS, "future = 1\n")
        host.sh("dpkg -i atm_*.deb; systemctl is-failed atmd")
        host.path(SETTINGS).write_text(settings)
        host.sh("dpkg -i atm_*.deb; atmctl wait active")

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
        self.assertIn("atm_guard", list_programs(self.lab, host.name))
        host.sh(documented("Purge"))
        self.assertEqual(set(host.sh(traces).splitlines()), before)
        self.assertEqual(list_programs(self.lab, host.name), set())
        self.assertEqual(host.describe_network(), network)

    # https://github.com/influxdata/telegraf/issues/2106
    def test_it_installs_if_a_purge_has_left_its_groups(self):
        self.host.sh("groupadd atmd; groupadd atm-script")
        self.host.sh(documented("Install it"))
        self.assertEqual(self.host.sh("id -gn atmd atm-script").split(), ["atmd", "atm-script"])

    # https://github.com/rqlite/rqlite/pull/2718
    # https://github.com/Azure/iotedge/issues/7027
    def test_it_is_installed_and_purged_in_an_image_without_systemd(self):
        script = f"mount -t tmpfs tmpfs /run\n{documented('Install it')}{documented('Purge')}"
        self.host.sh(f"unshare --mount sh -ec '{script}'; test ! -e /etc/clusterserver")

    # https://github.com/rancher/rke2/issues/4313
    # https://github.com/rancher/system-agent/issues/244
    def test_it_starts_on_a_hardened_host(self):
        host = self.host
        host.path("/root/farm.conf").write_text(configuration(1))
        host.sh(f"""umask 077
            mkdir /var/lib/atmd
            for path in /tmp /var/tmp; do mount -t tmpfs -o noexec tmpfs $path; done
            mount -t tmpfs -o noexec,mode=755 tmpfs /var/lib/atmd
            mkdir /var/lib/atmd/lost+found
            {documented("Install it")}
            atmctl init --config farm.conf
            systemctl restart atmd; atmctl wait active; systemctl reload atmd""")
        host.sh("runuser -u nobody -g atm atmctl status")
        self.assertEqual(host.rights(), UNPRIVILEGED)
        host.sh(documented("Purge"))
        self.assertEqual(host.sh("ls /var/lib/atmd"), "")

    def test_connections_are_logged_across_a_rotation_and_to_the_journal(self):
        host, log = self.host, "/var/log/atmd/connections.log"
        host.path("/root/farm.conf").write_text(configuration(1).replace("http", "http log=all"))
        serve(self.lab, "atm1", self.lab.scratch)
        host.sh(f"{documented('Install it')}\natmctl init --config farm.conf")

        def expect_line(command):
            wait_for("an answer", lambda: fetch(self.lab, VIP))
            line = json.loads(wait_for(command, lambda: host.sh(f"{command} | tail -n 1")))
            self.assertEqual((line["vip"], line["server"]), (f"{VIP}:80", "web1"))

        expect_line(f"runuser -u nobody -g atm cat {log}")
        self.assertRaises(AssertionError, host.sh, f"runuser -u nobody cat {log}")
        # The package does not recommend logrotate, which would bring a mail server with it.
        host.sh("test ! -e /usr/sbin/sendmail\n"
                "apt-get install --no-install-recommends logrotate systemd-sysv")
        host.sh(f"logrotate --force /etc/logrotate.d/atm; test -s {log}.1")
        expect_line(f"cat {log}")
        host.append(SETTINGS, 'connection_log = "journal"\n')
        host.sh("systemctl restart atmd; atmctl wait active")
        expect_line("journalctl --quiet -t atmd-connections -o cat")
        host.sh(documented("Purge"))
        self.assertFalse(host.path("/var/log/atmd").exists())

    def test_an_installation_keeps_the_operators_choices(self):
        host = self.host
        host.sh(documented("Install it"))
        host.path(FILE).write_text(configuration(1))
        host.sh("atmctl init")

        # https://github.com/zabbly/incus/pull/127
        with self.subTest("a masked unit is not restarted"):
            pid = host.unit("MainPID")
            host.sh("systemctl mask atmd; dpkg -i atm_*.deb; systemctl unmask atmd")
            self.assertEqual(host.unit("MainPID"), pid)

        # https://github.com/FoldingAtHome/fah-client-bastet/pull/218
        with self.subTest("an enabled unit runs again after a removal"):
            host.sh(documented("Remove") + documented("Install it"))
            self.assertEqual(host.unit("ActiveState"), "active")

        # https://github.com/rabbitmq/erlang-debian-package/issues/44
        with self.subTest("a disabled unit stays so"):
            host.sh("systemctl disable --now atmd; dpkg -i atm_*.deb")
            host.sh(documented("Remove") + documented("Install it"))
            self.assertEqual(host.unit("ActiveState"), "inactive")
            self.assertEqual(host.unit("UnitFileState"), "disabled")

    def test_the_rpm_installs_upgrades_and_is_erased(self):
        """Debian's rpm runs the scriptlets. It does not know the packages that apt installs."""
        host = self.host
        host.sh("apt-get install --no-install-recommends rpm iproute2 nftables procps")
        shutil.copy(build_package("rpm"), host.path("/root/atm.rpm"))
        network = host.describe_network()
        host.sh("rpm --install --nodeps atm.rpm; rpm --verify --nodeps atm")
        self.assertEqual(host.unit("ActiveState"), "inactive")
        host.path(FILE).write_text(configuration(1))
        host.sh("systemctl enable --now atmd; atmctl wait active")
        self.assertEqual(host.rights(), UNPRIVILEGED)

        # https://github.com/rustfs/rustfs/issues/8011
        # https://github.com/ntop/ntopng/issues/2267
        pid = host.unit("MainPID")
        host.append(SETTINGS, "# mine\n")
        host.sh("rpm --reinstall --nodeps atm.rpm; atmctl wait active")
        self.assertNotIn(host.unit("MainPID"), [pid, "0"])
        self.assertEqual(host.unit("UnitFileState"), "enabled")

        # https://github.com/NLnetLabs/rtrtr/issues/82
        host.sh("rpm --erase atm; ! pidof atmd")
        self.assertEqual(host.describe_network(), network)
        self.assertEqual(host.sh("find /usr /etc/systemd -name 'atm' -o -name 'atmd*'"), "")
        host.sh(f"grep mine {SETTINGS}; ls {FILE} /var/lib/atmd/identity.toml")

    def test_the_unit_in_trouble(self):
        host = self.host
        host.sh(documented("Install it"))

        with self.subTest("a missing configuration is reported, and not tried again"):
            host.sh("! systemctl start atmd")
            self.assertEqual(host.unit("ActiveState"), "failed")
            wait_for("the reason", lambda: FILE in host.log())

        with self.subTest("it is ready while it waits for the other ATMs, and survives a reload"):
            host.path(FILE).write_text(configuration(3))
            host.sh(documented("Start from files") + "\nsystemctl reload atmd")
            wait_for("the reason", lambda: "waiting for all ATMs" in host.log())
            self.assertEqual((host.unit("ActiveState"), host.unit("NRestarts")), ("active", "0"))

        host.sh("systemctl stop atmd; rm -r /var/lib/atmd")
        host.path(NOTIFY).write_text('#!/bin/sh\nsleep 1; echo "$3" >> /root/states\n')
        host.path(FILE).write_text(f"Notify {NOTIFY}\n" + configuration(1))
        host.sh(f"chmod +x {NOTIFY}; systemctl start atmd; atmctl wait active")

        # https://github.com/haproxy/haproxy/issues/538
        with self.subTest("the reload of a broken file fails visibly, and changes nothing"):
            pid = host.unit("MainPID")
            host.sh(f"sed -i '1i Nonsense' {FILE}; ! systemctl reload atmd")
            wait_for("the line of the error", lambda: f"{FILE}:1:" in host.log())
            host.sh(f"sed -i 1d {FILE}")
            self.assertEqual(host.unit("MainPID"), pid)

        with self.subTest("the reload of a changed file returns when it is in force"):
            host.sh(f"sed -i '1i NetworkMask 255.255.0.0' {FILE}; sed -i '2,$ {{/^NetworkMask/d}}' {FILE}")
            host.sh("systemctl reload atmd; atmctl config show | grep 255.255.0.0")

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

        # needrestart tries this after an update of a daemon that a Notify program has started.
        with self.subTest("its helper cannot be restarted by itself"):
            pid = host.unit("MainPID")
            host.sh("! systemctl restart 'atmd-helper-*'")
            self.assertEqual(host.unit("MainPID"), pid)

        with self.subTest("it comes back after a crash"):
            pid = host.unit("MainPID")
            host.sh(f"kill -9 {pid}")
            wait_for("another atmd", lambda: host.unit("MainPID") not in [pid, "0"])
            host.sh("atmctl wait active")

        with self.subTest("and after a crash of its helper"):
            pid = host.unit("MainPID")
            host.sh("kill -9 $(pgrep --exact atmd-helper)")
            wait_for("another atmd", lambda: host.unit("MainPID") not in [pid, "0"])
            host.sh("atmctl wait active")


class Receiver(http.server.BaseHTTPRequestHandler):
    """Records the requests that a webhook or Prometheus posts."""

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


class WebFarm(unittest.TestCase):
    """Follows the tutorial and then monitor.md. docs/tutorial/README.md explains the tags."""

    def setUp(self):
        self.blocks = read_tagged_blocks("tutorial/web-farm.md")
        self.tokens = {}
        (conf,) = (text for tags, text in self.blocks if tags.get("file") == FILE)
        self.lab = self.enterContext(Lab(conf, "--no-daemons"))
        self.hosts = {name: self.enterContext(Machine(self.lab, name)) for name in self.lab.hosts}
        self.atms = [self.hosts[name] for name in self.lab.atms]
        self.hosts["client"].sh("apt-get install --no-install-recommends curl")
        self.enterContext(self.lab.inside("client"))
        self.receiver = self.enterContext(http.server.ThreadingHTTPServer(("", 9093), Receiver))
        self.receiver.alerts, self.receiver.notifications = [], []
        threading.Thread(target=self.receiver.serve_forever).start()
        self.addCleanup(self.receiver.shutdown)
        self.relay = Relay()
        smtp = Controller(self.relay, "0.0.0.0", 25, ready_timeout=60, server_hostname="relay")
        smtp.start()
        self.addCleanup(smtp.stop)

    def find_hosts(self, names):
        if names == "active":
            self.killed = self.hosts[self.atms[0].status()["active"]]
        if names in ("active", "killed"):
            return [self.killed]
        return [self.hosts[name] for name in (self.hosts if names == "all" else names.split(","))]

    def play(self, tags, text, next_tags, next_text):
        """Executes a tutorial block and returns the first host's output."""
        hosts = self.find_hosts(tags["host"])
        text = re.sub(r"ATM1-(\w+)-\.\.\.", lambda match: self.tokens[match[1]], text)
        if "file" in tags:
            text = f"cat > {tags['file']} <<'END'\n{text}END"
        elif "scp" in tags:
            source, file, target = re.fullmatch(r"scp (\w+):(\S+) (\S+)\n", text).groups()
            for host in hosts:
                shutil.copy(self.hosts[source].path(file), host.path(target))
            return ""
        lines = next_text.splitlines() if "expect" in next_tags else []
        patterns = ["^ *%s *$" % re.escape(line).replace(r"\.\.\.", ".*") for line in lines]
        if "any-order" not in next_tags:
            patterns = ["(?s:.*)".join(patterns)]

        def attempt():
            outputs = at_once(hosts, text)
            for output in outputs:
                self.tokens |= {it[1]: it[0] for it in re.finditer(r"ATM1-(\w+)-\S+", output)}
                for pattern in patterns:
                    self.assertRegex(output, f"(?m){pattern}")
            return outputs

        return wait_for(text, attempt, int(tags.get("retry", 0)), [AssertionError])[0]

    def follow_tutorial(self):
        began, apt, page = time.monotonic(), 0, None
        for (tags, text), following in zip(self.blocks, [*self.blocks[1:], ({}, "")]):
            if "host" not in tags:
                continue
            before = time.monotonic()
            output = self.play(tags, text, *following)
            if "apt-get" in text:
                apt += time.monotonic() - before
            elif "This is serv" in output:
                print(f"\nfrom apt-get install to the first answer: "
                      f"{time.monotonic() - began:.1f} s, of which apt took {apt:.1f} s")
            elif link := re.search(r"https://\S+", output):
                page = self.enterContext(Browser(self.lab.scratch / "browser"))
                page.get(link[0])
                page.expect("#summary", r"(?s)is active.*3 of 3.*2 of 2")
        status = self.atms[0].status()
        page.expect("#summary", f"(?s){status['active']} is active")
        page.get("about:blank")

    def start_prometheus(self):
        setting, scraping = read_blocks(MONITOR, "Prometheus")
        for atm in self.atms:
            atm.append(SETTINGS, setting)
            atm.sh("systemctl restart atmd; atmctl wait whole")
        shutil.copy(self.atms[0].path("/usr/share/atm/monitoring/alerts.yml"), self.lab.scratch)
        file = self.lab.scratch / "prometheus.yml"
        alerting = "alerting: {alertmanagers: [static_configs: [targets: ['127.0.0.1:9093']]]}"
        file.write_text(scraping + alerting)
        self.lab.start("client", "prometheus", f"--config.file={file}", "--log.level=error",
                       f"--storage.tsdb.path={self.lab.scratch}/series")
        url = "http://127.0.0.1:9090/api/v1/query?query=sum(up)==3"
        wait_for("three scraped ATMs", lambda: json.loads(fetch(self.lab, url))["data"]["result"])

    def add_notify_programs(self):
        install, lines = read_blocks(MONITOR, "Notify")
        (webhook,), (mail,) = read_blocks(MONITOR, "A webhook"), read_blocks(MONITOR, "Mail")
        webhook = webhook.replace("https://chat.my.org", "http://chat.my.org:9093")
        at_once(self.atms, install)
        for atm in self.atms:
            atm.append("/etc/hosts", f"{self.lab.address('client')} chat.my.org relay.my.org\n")
            atm.append("/etc/clusterserver/webhook.conf", webhook)
            atm.append("/etc/clusterserver/mail.conf", mail)
            atm.sh("cd /etc/clusterserver; chgrp atm-script webhook.conf; chmod 640 webhook.conf")
            atm.append(FILE, lines)
        self.atms[0].sh("systemctl reload atmd")

    def test_from_apt_install_to_the_alert(self):
        lab, first, receiver = self.lab, self.atms[0], self.receiver
        self.follow_tutorial()
        for atm in self.atms:
            upgrade(atm)
        first.sh("atmctl wait ok")
        self.start_prometheus()
        self.add_notify_programs()

        def masters():
            return {sent["atm"] for sent in receiver.notifications if sent["state"] == "MASTER"}

        dead = first.status()["active"]
        wait_for("the reload to take effect", lambda: masters() == {dead})
        labels = {"alertname": "AtmDown", "instance": f"{lab.address(dead)}:9410"}.items()

        def is_alerted():
            return any(labels <= alert.items() for alert in receiver.alerts)

        self.assertFalse(is_alerted())
        killed = time.monotonic()
        lab.fault("cut", dead)
        self.hosts[dead].cut_power()
        (successor,) = wait_for("the notification", lambda: masters() - {dead})
        notified = time.monotonic()
        self.assertEqual(self.hosts[successor].status()["active"], successor)
        # The webhook ran outside the sandbox, and got this JSON on its standard input.
        self.hosts[successor].sh("systemctl is-active 'atmd-helper-*'")
        subject = f"[ATMs] {successor} is active"
        wait_for("the mail", lambda: any(subject in mail["Subject"] for mail in self.relay.mails))
        wait_for("an answer after the failover", lambda: fetch(lab, VIP))
        wait_for("the alert", is_alerted, seconds=180)
        print(f"after the power cut: notification {notified - killed:.1f} s, "
              f"alert {time.monotonic() - killed:.0f} s", flush=True)


class FromKeepalived(unittest.TestCase):
    """Follows coming-from-keepalived.md with Debian's keepalived, and servers without atmd.

    The kernel may lack IPVS. So keepalived runs only VRRP, its MASTER answers at the VIP by itself,
    and the output of ipvsadm is a recording.
    """

    def setUp(self):
        lab = self.lab = self.enterContext(Lab(None, "--no-daemons", "--atms", "2"))
        self.atms = [self.enterContext(Machine(lab, name)) for name in lab.atms]
        for name in "atm1", "atm2", "serv1", "serv2", "serv3":
            folder = lab.scratch / f"www-{name}"
            folder.mkdir()
            (folder / "health").write_text(name)
            serve(lab, name, folder)
            if name not in lab.atms:
                lab.run(name, "sysctl", "net.ipv4.conf.all.arp_ignore=1",
                        "net.ipv4.conf.all.arp_announce=2")
                lab.run(name, "ip", "address", "add", VIP, "dev", "lo")

        at_once(self.atms, "apt-get install --no-install-recommends keepalived")
        master = (FARM % "/etc/keepalived/notify.sh").replace("TUN", "DR")
        backup = re.sub(r"10\.1\.0\.([12])\b", lambda own: f"10.1.0.{3 - int(own[1])}", master)
        backup = backup.replace("state MASTER", "state BACKUP\npriority 50")
        for host, conf in zip(self.atms, [master, backup]):
            host.append("/etc/keepalived/keepalived.conf", conf)
            # keepalived resolves the host's name when it starts, and the lab has no DNS server.
            host.append("/etc/hosts", f"127.0.1.1 {host.name}\n")
            host.append("/etc/default/keepalived", "DAEMON_ARGS=--vrrp\n")
            host.append("/etc/keepalived/notify.sh",
                        '#!/bin/sh\necho "$3" | tr A-Z a-z > /root/state\n')
            host.sh("chmod +x /etc/keepalived/*.sh; systemctl start keepalived")

    def expect_answers(self, *hosts):
        wait_for(f"answers from {hosts}",
                 lambda: {fetch(self.lab, f"{VIP}/health") for _ in range(6)} == set(hosts))

    def expect_state(self, host, state):
        wait_for(f"the state {state} on {host.name}", lambda: host.sh("cat state") == state)

    def translate(self, host):
        from_keepalived, others, check = read_blocks(KEEPALIVED, "Translate the files")
        from_ipvsadm = others.splitlines()[-1]
        shutil.copy(ROOT / "cli/import/tests/files/ipvsadm.txt", host.path("/root"))
        host.sh(f"ipvsadm() {{ cat ipvsadm.txt; }}\n{from_ipvsadm}\ngrep AddServer *.conf")
        for router, name in zip(self.atms, ["lb1.conf", "lb2.conf"]):
            shutil.copy(router.path("/etc/keepalived/keepalived.conf"), host.path(f"/root/{name}"))
        host.sh(f"{from_keepalived}\n{check}")
        return host.path("/root/clusterserver.conf").read_text()

    def test_switch_over_and_go_back(self):
        master, backup = self.atms
        at_once(self.atms, documented("Install it"))
        conf = self.translate(master)
        settings = "".join(re.findall(r"^#   (\w+ = .*\n)", conf, re.M))
        for atm in self.atms:
            atm.append("/etc/clusterserver/atmd.toml", settings)
        init, look, stop, ask = read_blocks(KEEPALIVED, "Switch over")
        self.expect_answers("atm1")
        self.expect_state(master, "master")
        at_once(self.atms, "rm -f state")
        backup.sh(re.search("atmctl join .*", master.sh(init))[0])
        self.assertIn("migration mode", backup.sh(look))
        self.expect_answers("atm1")
        at_once(self.atms, "test ! -e state")

        backup.sh(stop)
        began = time.monotonic()
        master.sh(stop)
        self.expect_answers("serv1", "serv2")
        print(f"\nthe switch took {time.monotonic() - began:.1f} s")
        master.sh(ask)

        is_master = master.status()["active"] == self.lab.address(master.name)
        active, other = (master, backup) if is_master else (backup, master)
        self.expect_state(active, "master")
        self.expect_state(other, "backup")
        self.lab.fault("link-down", other.name)
        self.expect_state(other, "fault")
        self.lab.fault("heal", other.name)
        self.expect_state(other, "backup")
        self.assertNotIn("Notify", str(active.status()["notices"]))

        stop, start = read_blocks(KEEPALIVED, "Go back")
        began = time.monotonic()
        at_once(self.atms, stop)
        for host in self.atms:
            self.expect_state(host, "stop")
            host.sh(start)
        self.expect_answers("atm1")
        print(f"going back took {time.monotonic() - began:.1f} s", flush=True)


if __name__ == "__main__":
    unittest.main()
