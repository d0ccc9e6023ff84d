"""Metrics, probes, alert rules and the dashboard. Run with `make acceptance ONLY=monitoring`.

Each test runs a scenario in a lab and scrapes all ATMs in real time. promtool evaluates the
rules against the scraped series.
"""

import http.client
import json
import os
import re
import shutil
import socket
import struct
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from unittest import mock

from farm import CONF, VIP, Farm
from lab import PROGRAMS, ROOT, CommandFailed, read_blocks, run, wait_for

RULES = ROOT / "packaging/monitoring/alerts.yml"
DASHBOARD = ROOT / "packaging/monitoring/dashboard.json"
PAGE = "how-to/monitor.md"

SCRAPE_SECONDS = 5
# Longer than every `for` in the rules.
QUIET_SECONDS = int(os.environ.get("ATM_QUIET_SECONDS") or 90)
VIPS = [VIP, "10.1.0.101"]
FIRING = 'ALERTS{alertstate="firing"}'
# BGP, node leases and hashing have metrics of their own.
ECMP_CONF = CONF.replace("EndServices", "Service plain tcp:8 none\nEndServices") + """
ServerPool Plain
  AddServer serv2 plain/1
EndServerPool
VirtualHost 10.1.0.102 announce=bgp active=all
  AddServerPool Plain
EndVirtualHost
"""


def parse(text):
    """Parses a metrics response into pairs of series and value."""
    return [line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#")]


def promtool(test):
    """Runs one unit test of the rules."""
    step = f"{SCRAPE_SECONDS}s"
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"rule_files": [str(RULES)], "evaluation_interval": step,
                   "tests": [{"interval": step, **test}]}, file)
        file.flush()
        return run("promtool", "test", "rules", file.name, timeout=600)


@unittest.skipUnless(os.geteuid() == 0, "the acceptance tests need root")
class Scene(unittest.TestCase):
    maxDiff = None

    def setUp(self):
        # Give the lab its own disk: one test fills it, and the host's may already be full.
        self.disk = Path(self.enterContext(tempfile.TemporaryDirectory()))
        run("mount", "-t", "tmpfs", "-o", "size=256m,mode=755", "atm", self.disk)
        self.addCleanup(run, "umount", "--lazy", self.disk)
        with mock.patch("tempfile.tempdir", str(self.disk)):
            self.lab = self.enterContext(Farm())
        self.scrapes = []
        self.ended = threading.Event()
        self.pool = self.enterContext(ThreadPoolExecutor(4))
        self.recorder = self.pool.submit(self.record)
        self.addCleanup(self.ended.set)
        self.expect()

    def get(self, atm, path):
        connection = http.client.HTTPConnection("127.0.0.1", 9410, timeout=SCRAPE_SECONDS)
        with self.lab.inside(atm), closing(connection):
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.status, answer.read().decode()

    def read(self, atm, prefix):
        """Returns the series of an ATM that begin with `prefix`, as they are now."""
        status, text = wait_for("metrics", lambda: self.get(atm, "/metrics"), ignoring=[OSError])
        self.assertEqual(status, 200, text)
        return {name: float(value) for name, value in parse(text) if name.startswith(prefix)}

    def scrape(self, atm):
        """Scrapes an ATM and adds `up`, `job` and `instance`, as Prometheus does."""
        try:
            status, text = self.get(atm, "/metrics")
        except (OSError, http.client.HTTPException):
            status = None
        for series, value in parse(text + "up 1" if status == 200 else "up 0"):
            name, _, labels = series.partition("{")
            yield f'{name}{{job="atm",instance="{atm}",{labels or "}"}', value

    def record(self):
        began = time.monotonic()
        while not self.ended.wait(began + len(self.scrapes) * SCRAPE_SECONDS - time.monotonic()):
            answers = self.pool.map(list, map(self.scrape, self.lab.atms))
            self.scrapes.append(dict(sample for answer in answers for sample in answer))

    def wait_for_scrapes(self, count):
        count += len(self.scrapes)
        wait_for("a scrape", lambda: self.recorder.result() if self.recorder.done()
                 else len(self.scrapes) >= count)

    def judge(self, queries, alerts=(), first_scrape=0):
        """Has promtool check that each query now returns 1 for these labels, and nothing else."""
        scrapes = self.scrapes[first_scrape:]
        now = {"eval_time": f"{(len(scrapes) - 1) * SCRAPE_SECONDS}s"}
        return promtool({
            "input_series": [
                {"series": name, "values": " ".join(one.get(name, "stale") for one in scrapes)}
                for name in set().union(*scrapes)],
            "promql_expr_test": [
                {"expr": query, "exp_samples": [{"labels": s, "value": 1} for s in series], **now}
                for query, series in queries.items()],
            "alert_rule_test": [alert | now for alert in alerts],
        })

    def warning(self, kind, host, subject=""):
        """Returns the alert for a problem, in the form that `expect` takes."""
        name = self.lab.address(host) if host in self.lab.atms else host
        return f"AtmWarning kind={kind} host={name}" + (subject and f" subject={subject}")

    def last_server(self, server):
        return [self.warning("last-server", server, f"echo@{vip}") for vip in VIPS]

    def expect(self, *alerts, meanwhile=lambda: None):
        """Waits until exactly these alerts (`NAME LABEL=VALUE...`) fire and none is pending."""
        wanted = ["{%s}" % re.sub(r"=(\S+)", r'="\1",', f"alertname={a}") for a in alerts]

        def is_so():
            meanwhile()
            self.wait_for_scrapes(1)
            return self.judge({
                f"group without (job, alertstate, severity) ({FIRING})": wanted,
                'ALERTS{alertstate="pending"}': [],
            })

        wait_for(alerts or "no alert", is_so, seconds=150)

    def make_keys(self):
        """Gives all ATMs a certificate authority, and each server a certificate from it."""
        authority = self.lab.scratch / "cluster.key"
        run(PROGRAMS / "atmctl", "pki", "init", authority)
        for atm in self.lab.atms:
            run("cp", "-p", authority, self.lab.dir / atm)
        for server in ("serv1", "serv2"):
            self.issue_key(server, "server", server, 365)
        # Until its restart, an ATM warns that it accepts hosts without certificates.
        for host in ("serv1", "serv2", *self.lab.atms):
            self.lab.fault("restart", host)
            self.lab.atmctl("atm1", "wait", "ok" if host == self.lab.atms[-1] else "whole")

    def issue_key(self, host, role, name, days, days_ago=0):
        run("faketime", "-f", f"-{days_ago}d", PROGRAMS / "atmctl", "pki", "issue", "--role", role,
            "--days", days, "--out", "new.key", name, cwd=self.lab.scratch)
        (self.lab.scratch / "new.key").rename(self.lab.dir / host / "cluster.key")


class Quiet(Scene):
    def test_no_alert_fires_while_clients_are_served(self):
        self.make_keys()
        self.lab.apply("Notify /usr/bin/true events=all user=nobody\n" + CONF)
        self.lab.atmctl("atm1", "switchover")
        served, end = 0, time.monotonic() + QUIET_SECONDS
        while time.monotonic() < end:
            for _ in range(10):
                self.lab.connect().close()
                served += 1
            self.wait_for_scrapes(1)
        self.judge({f"max_over_time({FIRING}[1y])": []})
        print(f"{QUIET_SECONDS} s, {len(self.scrapes)} scrapes, {served} connections", flush=True)


class Faults(Scene):
    def test_atms_die_one_after_the_other(self):
        first = self.lab.active()
        second, last = self.lab.backups()
        self.lab.fault("kill", first)
        down = [f"AtmDown instance={first}", self.warning("atm-unreachable", first)]
        self.expect(*down)
        self.judge({f'max_over_time({FIRING}[1y]) unless on (alertname) {FIRING}': []})

        self.lab.fault("stop", second)
        down += [f"AtmDown instance={second}", "AtmNoneActive"]
        self.expect(*down)
        # In etcd, a liveness probe kept restarting members that had no quorum:
        # https://github.com/etcd-io/etcd/issues/13340
        self.assertEqual(self.get(last, "/livez"), (200, "ok\n"))
        self.assertEqual(self.get(last, "/readyz")[0], 503)

        self.lab.fault("kill", last)
        self.expect(*down, f"AtmDown instance={last}")
        for atm in self.lab.atms:
            self.lab.fault("restart", atm)
        self.expect()

    def test_an_atm_that_is_cut_off_raises_no_alert_about_servers(self):
        atm = self.lab.backups()[-1]
        self.lab.stop_echo("serv2")
        self.expect(self.warning("server-down", "serv2", "echo"), *self.last_server("serv1"))
        self.lab.fault("cut", atm)
        self.lab.start_echo("serv2")
        self.expect(self.warning("atm-unreachable", atm))
        self.assertIn(0, self.read(atm, "atm_server_up").values())
        self.lab.fault("heal", atm)
        self.expect()

    def test_one_server_is_in_maintenance_and_the_other_fails(self):
        self.lab.atmctl("atm1", "server", "drain", "serv2")
        self.lab.stop_echo("serv1")
        self.lab.stop_echo("serv2")
        self.expect(self.warning("server-down", "serv1", "echo"),
                    *(f"AtmCritical kind=no-server subject=echo@{vip}" for vip in VIPS),
                    meanwhile=lambda: self.assertRaises(OSError, self.lab.connect))

    def test_the_active_atm_keeps_changing(self):
        for _ in range(5):
            self.expect()
            self.lab.atmctl("atm1", "switchover")
            self.wait_for_scrapes(1)
        self.expect("AtmFlapping")

    def test_another_host_claims_the_vip(self):
        self.lab.run("client", "ip", "address", "add", VIP, "dev", "eth0")
        stranger = self.lab.open_socket("client", socket.SOCK_DGRAM)
        stranger.bind((VIP, 0))
        # This makes the host's kernel send an ARP request with the VIP as its source.
        stranger.sendto(b"x", ("10.1.0.99", 9))
        self.expect(f"AtmCritical kind=vip-conflict subject={VIP}")

    def test_keys_are_about_to_expire(self):
        self.make_keys()
        # With the authority on any ATM, the hosts would renew their certificates.
        for atm, name in (("atm1", "10.1.0.1"), ("atm2", "10.1.0.2")):
            self.issue_key(atm, "peer", name, 365)
        self.issue_key("atm3", "peer", "10.1.0.3", 365, days_ago=340)
        self.issue_key("serv2", "server", "serv2", 365, days_ago=340)
        self.lab.fault("restart", "serv2")
        self.expect(self.warning("notice", "atm3", "keys"),
                    self.warning("notice", "serv2", "server-agent"))
        self.issue_key("serv2", "server", "serv2", 365, days_ago=330)
        self.issue_key("atm3", "peer", "10.1.0.3", 365, days_ago=330)
        self.expect()

    def test_a_notify_program_fails(self):
        self.lab.apply("Notify /usr/bin/false user=nobody\n" + CONF)
        alerts = [f"AtmNotifyFails instance={atm} result=failed" for atm in self.lab.atms]
        notices = [self.warning("notice", atm, "notify") for atm in self.lab.atms]
        self.expect(*alerts, *notices)
        # A Prometheus that starts now never sees the counter grow.
        self.judge({f"count({FIRING}) == bool 3": ["{}"]}, first_scrape=-1)


class Limits(Scene):
    def wait_for_use(self, limit, used):
        atm, series = self.lab.active(), f'atm_limit_used{{limit="{limit}"'
        wait_for(f"{used} {limit}", lambda: used in self.read(atm, series).values())

    def expect_nothing_at(self, limit, used):
        self.wait_for_use(limit, used)
        self.wait_for_scrapes(1)
        self.expect()
        self.assertNotIn("80 %", str(self.lab.status()["notices"]))

    def expect_warning(self, limit, setting, atms=None):
        self.expect(*(self.warning("notice", atm, "limits") for atm in atms or [self.lab.active()]))
        self.assertRegex("\n".join(self.lab.status()["notices"]), f"80 %.*{limit}.*{setting}")

    def test_connections(self):
        self.lab.apply(CONF.replace("250000", "100"))
        for _ in range(79):
            self.lab.connect()
        self.expect_nothing_at("connections", 79)
        self.lab.connect()
        self.expect_warning("connections", "NumConnections")
        name = self.lab.address(self.lab.active())
        self.judge({}, [{"alertname": "AtmWarning", "exp_alerts": [{
            "exp_labels": {"job": "atm", "severity": "warning",
                           "kind": "notice", "host": name, "subject": "limits"},
            "exp_annotations": {
                "summary": f"atm needs attention: notice {name} limits",
                "runbook": "Run `atmctl status`. how-to/monitor.md has the remedy for each kind of"
                           " problem."}}]}])
        self.lab.apply(CONF)
        self.expect()

    def test_a_full_table(self):
        self.lab.apply(CONF.replace("250000", "100"))
        # The last sixteenth of the table is reserved for the other services.
        for _ in range(100 - 100 // 16):
            self.lab.connect()

        def send_syn():
            connection = self.lab.open_socket("client")
            connection.setblocking(False)
            connection.connect_ex((VIP, 7))

        warnings = [self.warning("notice", self.lab.active(), subject)
                    for subject in ("limits", "table-full")]
        self.expect(*warnings, "AtmClientsRefused verdict=table-full", meanwhile=send_syn)

    def test_sticky_clients(self):
        self.lab.apply(CONF.replace("250000", "100"))
        clients = [f"10.1.0.{110 + number}" for number in range(80)]
        self.lab.run("client", "ip", "-batch", "-",
                     input="".join(f"address add {client} dev eth0\n" for client in clients))
        for client in clients[1:]:
            self.lab.connect(client).close()
        self.expect_nothing_at("sticky-clients", 79)
        self.lab.connect(clients[0]).close()
        self.expect_warning("sticky-clients", "NumConnections")

    def test_source_ports(self):
        raw = self.lab.open_socket("client", socket.SOCK_RAW, socket.IPPROTO_UDP)
        atm, flows, batch = self.lab.active(), 52_000, 500

        def send(numbers):
            for number in numbers:
                raw.sendto(struct.pack("!4H", 1024 + number, 9, 8, 0), (VIP, 0))
            return sum(self.read(atm, "atm_connections{").values()) >= numbers.stop

        # The second round turns the single datagrams into established flows.
        for first in 2 * list(range(0, flows, batch)):
            wait_for(f"flows from {first} on", lambda: send(range(first, first + batch)))
        self.expect_warning("source-ports", "source=")

    def test_log_disk(self):
        disk = shutil.disk_usage(self.disk)
        run("fallocate", "--length", disk.total * 81 // 100 - disk.used, self.disk / "ballast")
        self.expect_warning("log-disk", "data_dir", self.lab.atms)
        (self.disk / "ballast").unlink()
        self.expect()


class Output(Scene):
    def check_series(self):
        """Checks the metrics of each ATM, and returns the series of all."""
        exported = set()
        for atm in self.lab.atms:
            text = self.get(atm, "/metrics")[1]
            run("promtool", "check", "metrics", input=text)
            series = [name for name, _ in parse(text)]
            # https://github.com/prometheus/haproxy_exporter/issues/148
            self.assertCountEqual(series, set(series))
            # Catch copied descriptions: https://github.com/loxilb-io/loxilb/issues/1052
            descriptions = set(re.findall(r"^# HELP \S+ (.+)", text, re.M))
            self.assertEqual(len(descriptions), text.count("# TYPE "))
            exported.update(series)
        return exported

    def test_promtool_the_dashboard_and_the_page_agree_with_the_metrics(self):
        self.make_keys()
        self.lab.atmctl("atm1", "switchover")
        # These lines have metrics of their own.
        lines = "TieBreaker 10.1.0.11\nTrack process atmd\nEndAtmPool"
        part = "Part k8s\nAddresses 10.1.0.200\nServerNetwork 10.1.0.16/28\nEndPart\n"
        self.lab.apply(CONF.replace("EndAtmPool", lines) + part)
        self.lab.atmctl("atm1", "server", "drain", "serv2")
        for _ in range(4):
            self.lab.connect()
            self.wait_for_scrapes(1)
        # A failed server is a problem, so that `atm_problem` is exported.
        self.lab.stop_echo("serv1")
        wait_for("a problem", lambda: "\natm_problem{" in self.get("atm1", "/metrics")[1])
        self.wait_for_scrapes(2)

        series = self.check_series()
        files = RULES.read_text() + DASHBOARD.read_text()
        self.assertLessEqual(set(re.findall(r"(?<!:)atm_\w+", files)),
                             {name.split("{")[0] for name in series})
        for verdict in "|".join(re.findall(r'verdict=~"(.*?)"', files)).split("|"):
            self.assertIn(f'atm_frames_total{{verdict="{verdict}"}}', series)

        queries = []
        for panel in json.loads(DASHBOARD.read_text())["panels"]:
            for target in panel["targets"]:
                query = target["expr"].replace("$job", "atm").replace("$__rate_interval", "1m")
                queries.append(query)
                for label in re.findall(r"{{(\w+)}}", target.get("legendFormat", "")):
                    # Keep only the series that have this label.
                    queries.append(f"({query}) unless on ({label}) vector(1)")
        self.judge({f"group({query})": ["{}"] for query in queries})

        self.lab.start_echo("serv1")
        self.lab.atmctl("atm1", "server", "enable", "serv2")
        self.lab.apply(ECMP_CONF)
        for name in ["atm_address_served", "atm_bgp_session_up", "atm_service_orphans"]:
            wait_for(name, lambda: any(self.read(atm, name) for atm in self.lab.atms))
        exported = {re.sub(r'="[^"]*"', "", name) for name in series | self.check_series()}
        page = (ROOT / "docs/operations/counters.md").read_text()
        self.assertEqual(set(re.findall(r"^\| `((?:atm|process)_.*?)`", page, re.M)), exported)

    def test_the_page_opens_the_port_to_other_hosts(self):
        setting, prometheus = read_blocks(PAGE, "Prometheus")
        shutil.copy(RULES, self.disk)
        (self.disk / "prometheus.yml").write_text(prometheus)
        run("promtool", "check", "config", self.disk / "prometheus.yml")
        probes = self.lab.run("atm3", "sh", "-ec", *read_blocks(PAGE, "Probes"))
        self.assertRegex(probes.stdout, r"^ok\nOK: \S+ is active")

        def fetch():
            return self.lab.run("client", "curl", "-fsS", "http://10.1.0.3:9410/metrics")

        self.assertRaises(CommandFailed, fetch)
        with open(self.lab.dir / "atm3/atmd.toml", "a") as file:
            file.write(setting)
        self.lab.fault("restart", "atm3")
        wait_for("the metrics", fetch)

    def test_a_new_version_keeps_the_counters_and_drops_what_it_removes(self):
        atm = self.lab.active()
        self.lab.atmctl(atm, "server", "drain", "serv2")
        self.lab.connect()
        before = {name: value for name, value in self.read(atm, "").items() if "_total" in name}
        self.assertIn("serv1", str(before))
        self.assertIn("serv2", str(self.read(atm, "")))
        self.lab.apply(re.sub(r".*serv2.*\n", "", CONF))
        # https://github.com/metallb/metallb/issues/1342
        wait_for("serv2 to vanish", lambda: "serv2" not in str(self.read(atm, "")))
        # https://github.com/haproxy/haproxy/issues/954
        after = self.read(atm, "")
        self.assertEqual([name for name in before if after.get(name, -1) < before[name]], [])


class Rules(unittest.TestCase):
    def expect_firing(self, series, firing):
        """Checks how many problems fire at some minutes. `series` has one value for each minute."""
        def scrapes(minutes):
            each = 60 // SCRAPE_SECONDS
            return " ".join(value.replace("-", "stale") for value in minutes for _ in range(each))

        query = 'count(ALERTS{alertstate="firing",alertname=~"AtmCritical|AtmWarning"}) or vector(0)'
        promtool({
            "input_series": [{"series": name.replace("{", '{job="atm",'), "values": scrapes(values)}
                             for name, values in series.items()],
            "promql_expr_test": [{"expr": query, "eval_time": f"{60 * minute + 50}s",
                                  "exp_samples": [{"labels": "{}", "value": int(count)}]}
                                 for minute, count in enumerate(firing)],
        })

    def test_alerts_keep_firing_while_no_atm_is_active_or_scraped(self):
        problem = 'atm_problem{instance="a",level="%s",kind="%s"}'
        self.expect_firing({
            'atm_status{instance="a"}': "22--------30",
            problem % ("critical", "no-server"): "1-----------",
            problem % ("warning", "server-down"): "1-----------",
            problem % ("critical", "no-active-atm"): "-1----------",
        }, firing="222222222220")

    def test_the_warning_of_an_atm_keeps_firing_while_it_is_unreachable(self):
        problem = 'atm_problem{instance="a",level="warning",host="b",kind="%s"}'
        self.expect_firing({
            'atm_status{instance="a"}': "1110",
            problem % "notice": "1---",
            problem % "atm-unreachable": "-11-",
        }, firing="1220")

    def test_two_active_atms_are_a_split_brain_only_if_it_lasts(self):
        values = {'atm_active{job="atm",instance="a"}': "1x60",
                  'atm_alone{job="atm",instance="a"}': "1x60",
                  'atm_active{job="atm",instance="b"}': "1 0x19 1x39"}
        query = 'count(ALERTS{alertstate="firing",alertname="AtmSplitBrain"}) or vector(0)'
        promtool({
            "input_series": [{"series": name, "values": row} for name, row in values.items()],
            "promql_expr_test": [{"expr": query, "eval_time": f"{scrape * SCRAPE_SECONDS}s",
                                  "exp_samples": [{"labels": "{}", "value": count}]}
                                 for scrape, count in [(1, 0), (20, 0), (50, 1)]],
        })

    def test_many_resets_and_dropped_lines_are_warnings(self):
        labels = 'job="atm",service="db",server="%s"'
        values = {'atm_connection_log_lines_total{job="atm",result="dropped"}': "0x100 5x50"}
        for server, opened, resets in [("bad", 10, 2), ("good", 100, 2), ("idle", 0, 0)]:
            own = labels % server
            values[f"atm_service_opened_total{{{own}}}"] = f"0+{opened}x150"
            values[f'atm_service_resets_total{{{own},by="server"}}'] = f"0+{resets}x150"
        firing = ["AtmConnectionLogDrops", "AtmServerResets"]
        promtool({
            "input_series": [{"series": name, "values": row} for name, row in values.items()],
            "promql_expr_test": [{
                "expr": 'count by (alertname, server) (ALERTS{alertstate="firing"})',
                "eval_time": "12m",
                "exp_samples": [{"labels": f'{{alertname="{name}"{more}}}', "value": 1}
                                for name, more in zip(firing, ["", ',server="bad"'])]}],
        })

    def test_each_alert_has_a_runbook_a_scene_and_a_row_on_the_page(self):
        rules = {rule.split()[0]: rule for rule in RULES.read_text().split("- alert:")[1:]}
        page = (ROOT / "docs" / PAGE).read_text()
        self.assertEqual(re.findall(r"^\| `(Atm\w+)`", page, re.M), list(rules))
        self.assertEqual(set(re.findall(r'"(Atm\w+)', Path(__file__).read_text())), set(rules))
        self.assertEqual([name for name in rules if "runbook: " not in rules[name]], [])


if __name__ == "__main__":
    unittest.main()
