"""The connection table with real clients and daemons. Run with `make acceptance ONLY=connections`.

$ATM_QUIET_SECONDS is the time for which the clients stay silent, by default 20 minutes.
"""

import collections
import concurrent.futures
import glob
import imaplib
import os
import random
import shutil
import socket
import struct
import threading
import time
import unittest
from subprocess import DEVNULL, PIPE

from lab import Lab, wait_for

QUIET_SECONDS = int(os.environ.get("ATM_QUIET_SECONDS") or 1200)
VIP = "10.1.0.100"
SERVERS = "serv1", "serv2"
CLIENTS = [f"10.1.0.{host}" for host in range(120, 140)]
DEFAULT, STICKY, ALSO_STICKY, SH, WLC = WEB_PORTS = range(80, 85)
# The table is small, so that the visitors turn it over many times.
CONF = f"""\
Services
  Service web tcp:{DEFAULT} none
  Service shop tcp:{STICKY},{ALSO_STICKY} none sticky persist=20 scheduler=wrr
  Service cache tcp:{SH} none scheduler=sh
  Service api tcp:{WLC} none scheduler=wlc
  Service dns udp:53 none sticky
  Service imap tcp:143 none sticky
  Service database tcp:5432 none scheduler=wlc
  Service mqtt tcp:1883 none scheduler=sh
EndServices
Servers
  Server serv1 10.1.0.11 direct
  Server serv2 10.1.0.12 nat source=10.1.0.150
EndServers
ServerPool Farm
  AddServer serv1 web shop cache api dns imap database mqtt
  AddServer serv2 web shop cache api dns imap database mqtt
EndServerPool
AtmPool
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  AddAtm 10.1.0.3
  HeartBeatDelay 1
  MaxLostHeartbeats 3
  NumConnections 4000
EndAtmPool
VirtualHost {VIP} verify=possible
  AddServerPool Farm
EndVirtualHost
"""
DOVECOT = """\
base_dir = {dir}/dovecot
state_dir = {dir}/dovecot
log_path = {dir}/dovecot.log
listen = *
protocols = imap
ssl = no
disable_plaintext_auth = no
imap_idle_notify_interval = 29 mins
mail_location = maildir:{dir}/mail/%u
passdb {{
  driver = static
  args = password=secret
}}
userdb {{
  driver = static
  args = uid=nobody gid=nogroup
}}
"""


class Site(unittest.TestCase):
    """nginx and dnsmasq answer with the name of their server."""

    conf = CONF

    def setUp(self):
        self.lab = lab = self.enterContext(Lab(self.conf))
        for address in CLIENTS:
            lab.run("client", "ip", "address", "add", f"{address}/24", "dev", "eth0")
        self.nginx = {server: self.start_nginx(server) for server in SERVERS}
        for server in SERVERS:
            lab.start(server, "dnsmasq", "-kRh", "-C/dev/null", "--pid-file",
                      f"--txt-record=who,{server}")
        self.enterContext(lab.inside("client"))
        self.wait_until_whole()
        wait_for("both servers", lambda: len(self.spread(DEFAULT)) == 2, ignoring=[OSError])

    def write(self, server, name, text):
        path = self.lab.scratch / server / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        return path

    def start_nginx(self, server):
        ports = " ".join(f"listen {port};" for port in WEB_PORTS)
        conf = self.write(server, "nginx.conf", f"""daemon off; master_process off; pid nginx.pid;
            events {{}} http {{ access_log off; server {{ {ports} return 200 {server}; }} }}""")
        return self.lab.start(server, "nginx", "-p", conf.parent, "-e", "nginx.log", "-c", conf)

    def atmctl(self, words):
        return wait_for(words, lambda: self.lab.run("atm1", "atmctl", *words.split()))

    def apply(self, text):
        self.atmctl(f"config apply {self.write('client', 'conf', text)}")

    def wait_until_whole(self):
        self.atmctl("wait whole")

    def crash(self):
        old = self.lab.active()
        other = next(atm for atm in self.lab.atms if atm != old)
        self.lab.fault("kill", old)
        wait_for("a successor", lambda: self.lab.active(other) != old)
        self.lab.fault("restart", old)
        self.wait_until_whole()

    def spread(self, port):
        return collections.Counter(visit(port, client) for client in CLIENTS)

    def open_connections(self):
        return self.lab.status(self.lab.active())["connections"]


def connect(port, client=CLIENTS[0], source_port=0):
    return socket.create_connection((VIP, port), 20, (client, source_port))


def ask(connection):
    connection.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
    return connection.recv(999)[-5:].decode()


def visit(port, client=CLIENTS[0], source_port=0):
    with connect(port, client, source_port) as connection:
        # An RST frees the source port at once.
        linger = struct.pack("ii", bool(source_port), 0)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
        return ask(connection)


def look_up(client=CLIENTS[0], source_port=0):
    def attempt():
        resolver.sendto(b"\0\1\1\0\0\1\0\0\0\0\0\0\3who\0\0\x10\0\1", (VIP, 53))
        return resolver.recv(999)[-5:].decode()

    with socket.socket(type=socket.SOCK_DGRAM) as resolver:
        resolver.bind((client, source_port))
        resolver.settimeout(1)
        return wait_for("a reply", attempt, 20, ignoring=[TimeoutError])


class Affinity(Site):
    """Each case is a fault that was reported for another load balancer."""

    conf = CONF.replace("nat source=10.1.0.150", "direct")

    def test_clients_and_connections_keep_their_servers(self):
        """haproxy#842, keepalived#237, kubernetes#103000, cilium#26709."""
        ways = [(port, client) for port in (STICKY, ALSO_STICKY, SH) for client in CLIENTS]
        servers = [visit(*way) for way in ways]
        self.assertEqual(servers[:len(CLIENTS)], servers[len(CLIENTS):2 * len(CLIENTS)])
        for event in (lambda: self.apply(self.conf.replace("4000", "5000")),
                      lambda: self.atmctl("switchover"), self.crash):
            # These make the services busy, so that the kernel forwards the next ones.
            self.assertEqual([visit(*way) for way in ways * 10], servers * 10)
            fresh = [self.enterContext(connect(*way)) for way in ways]
            event()
            self.assertEqual(list(map(ask, fresh)), servers)
        self.assertEqual([visit(*way) for way in ways], servers)

    def test_a_removed_server_loses_even_busy_clients_and_reused_ports(self):
        """kubernetes#71809, #71514, #76664 and #81775."""
        def servers():
            return {server for client in CLIENTS for server in [
                look_up(client, 5300), *(visit(port, client, 2000) for port in WEB_PORTS)]}

        for _ in range(5):
            self.assertEqual(servers(), set(SERVERS))
        self.apply(self.conf.replace("AddServer serv1", "#"))
        self.lab.stop(self.nginx["serv1"])
        self.assertEqual(servers(), {"serv2"})

    def test_a_reused_port_loses_no_syn_and_a_client_expires(self):
        """kube-router#544, haproxy#2147."""
        for port in [*WEB_PORTS] * 100:
            visit(port, source_port=2348)
        counters = self.lab.run("client", "nstat", "-asz", "TcpExtTCPSynRetrans").stdout
        self.assertLess(int(counters.split()[2]), 10)
        wait_for("the expiry", lambda: VIP not in self.lab.atmctl("atm1", "client", "sticky"))

    def test_wlc_evens_out_after_a_drain_that_closed_connections_do_not_delay(self):
        """loxilb#1020, kubernetes#81308."""
        self.spread(WLC)
        self.atmctl("switchover")
        self.lab.atmctl("atm1", "server", "drain", "serv1", "--all", "--wait", "--for", "60s")
        first = [ask(self.enterContext(connect(WLC))) for _ in range(10)]
        self.atmctl("server enable serv1")
        second = [ask(self.enterContext(connect(WLC))) for _ in range(10)]
        self.assertEqual(first + second, ["serv2"] * 10 + ["serv1"] * 10)


class Silence(Site):
    def start_daemons(self, server):
        directory, lab = self.lab.scratch / server, self.lab
        for name, user in ("mail", "nobody"), ("data", "postgres"):
            (directory / name).mkdir(0o700)
            shutil.chown(directory / name, user)
        lab.start(server, "dovecot", "-Fc",
                  self.write(server, "dovecot.conf", DOVECOT.format(dir=directory)))
        broker = self.write(server, "mosquitto.conf", "listener 1883\nallow_anonymous true\n")
        lab.start(server, "mosquitto", "-c", broker, stderr=DEVNULL)
        programs, data = max(glob.glob("/usr/lib/postgresql/*/bin")), directory / "data"
        user = "setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"
        lab.run(server, *user, f"{programs}/initdb", "-N", data)
        (data / "pg_hba.conf").write_text("host all all all trust\n")
        lab.start(server, *user, f"{programs}/postgres", "-iD", data, "-k", data, stderr=DEVNULL)
        address = lab.address(server)
        wait_for("PostgreSQL", lambda: lab.run("client", "pg_isready", "-h", address))

    def start_client(self, *argv):
        return self.lab.start("client", *argv, stdin=PIPE, stdout=PIPE, text=True, bufsize=1)

    def open_imap(self, client):
        class Imap(imaplib.IMAP4):
            def _create_socket(self, _timeout):
                return connect(143, client)

        imap = Imap()
        self.addCleanup(imap.shutdown)
        imap.login(client, "secret")
        imap.select()
        imap.send(b"a IDLE\r\n")
        self.assertIn(b"idling", imap.readline())

        def resume():
            imap.send(b"DONE\r\n")
            # Dovecot sends its first keepalive at a time that depends on the client.
            reply = next(line for line in imap.file if not line.startswith(b"*"))
            self.assertIn(b"a OK", reply)
        return resume

    def open_postgresql(self, _client):
        psql = self.start_client("psql", "-At", "-h", VIP, "-U", "postgres")
        query = "select pg_backend_pid();\n"
        psql.stdin.write(query)
        process = int(psql.stdout.readline())
        return lambda: self.assertEqual(int(psql.communicate(query, 60)[0]), process)

    def open_mqtt(self, client):
        subscriber = self.start_client("stdbuf", "-oL", "mosquitto_sub", "-d", "-h", VIP,
                                       "-A", client, "-k", "3600", "-C", "1", "-t", client)
        next(line for line in subscriber.stdout if "Subscribed" in line)

        def resume():
            # A long message needs the subscriber's acknowledgements, which pass the ATM.
            self.lab.run("client", "mosquitto_pub", "-h", VIP, "-A", client, "-t", client,
                         "-s", input="x" * 1_000_000)
            output = subscriber.communicate(timeout=60)[0]
            self.assertTrue("x" * 1_000_000 in output and "sending CONNECT" not in output)
        return resume

    def test_silent_clients_outlast_ten_switchovers_and_two_crashes(self):
        """moby#31208."""
        for server in SERVERS:
            self.start_daemons(server)
        kinds = self.open_imap, self.open_postgresql, self.open_mqtt
        silent = [kind(client) for kind in kinds for client in CLIENTS[:8] * 2]
        end = threading.Event()

        def browse():
            outcomes = collections.Counter()
            while not end.wait(0.1):
                client = random.choice(CLIENTS)
                outcomes.update([look_up(client), visit(random.choice(WEB_PORTS), client)])
            return outcomes

        pool = self.enterContext(concurrent.futures.ThreadPoolExecutor())
        self.addCleanup(end.set)
        visitors = [pool.submit(browse) for _ in range(2)]
        for step in range(12):
            if step in (0, 7):
                self.crash()
            else:
                self.atmctl("switchover")
            time.sleep(QUIET_SECONDS / 12)
            print(f"step {step + 1} of 12: {self.open_connections()} connections", flush=True)
        end.set()
        for resume in silent:
            resume()
        outcomes = sum((it.result() for it in visitors), collections.Counter())
        print(f"{len(silent)} silent clients went on; requests: {dict(outcomes)}")
        self.assertEqual(set(outcomes), set(SERVERS))


if __name__ == "__main__":
    unittest.main()
