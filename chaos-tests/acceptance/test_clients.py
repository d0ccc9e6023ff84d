"""The clients of docs/examples, built and run as docs/API.md says.

Run with `make acceptance ONLY=clients`.
"""

import collections
import json
import shutil
import unittest
from concurrent.futures import ThreadPoolExecutor

import grpc

from farm import CONF, Farm
from lab import PROGRAMS, ROOT, read_blocks, run, wait_for

SOCKET = "unix:/run/atmd/admin.sock"


def open_channel(lab, atm):
    return grpc.insecure_channel(f"unix:{lab.dir / atm}/run/admin.sock")


class Proxy(grpc.GenericRpcHandler):
    """Passes each call to the next ATM in turn.

    `before` and `after` hold extra actions, keyed by method and call number (from 1).
    """

    def __init__(self, channels):
        self.channels = channels
        self.calls = collections.Counter()
        self.before, self.after = {}, {}

    def service(self, details):
        def forward(request, context):
            method = details.method.split("/")[-1]
            self.calls[method] += 1
            call = method, self.calls[method]
            channel = self.channels[self.calls.total() % len(self.channels)]
            if call in self.before:
                self.before[call](context)
            try:
                answers = list(channel.unary_stream(details.method)(request, timeout=30))
            except grpc.RpcError as error:
                context.abort(error.code(), error.details())
            if call in self.after:
                self.after[call](context)
            yield from answers

        return grpc.unary_stream_rpc_method_handler(forward)


def lose(context):
    context.abort(grpc.StatusCode.UNAVAILABLE, "the connection broke")


class Client:
    """Tests shared by all clients. Each subclass is named after its heading in API.md."""

    @classmethod
    def setUpClass(cls):
        lab = cls.lab = cls.enterClassContext(Farm())
        build, cls.command = read_blocks("API.md", cls.__name__)
        for name in "proto", "docs":
            (lab.scratch / name).symlink_to(ROOT / name)
        run("sh", "-ec", build, cwd=lab.scratch, timeout=900)
        lab.atmctl("atm1", "server", "drain", "serv2")
        cls.clients = ["%s:%d" % lab.connect().getsockname() for _ in range(250)]
        # The last server of a service cannot be drained. The client sticks to serv1 nevertheless.
        lab.atmctl("atm1", "server", "enable", "serv2")
        lab.apply(CONF.replace("serv1 discard/1", "serv1 discard/1\n  AddServer serv2 discard/1"))

    def setUp(self):
        self.enable()
        self.proxy = Proxy([self.enterContext(open_channel(self.lab, a)) for a in self.lab.atms])
        server = grpc.server(self.enterContext(ThreadPoolExecutor()), [self.proxy])
        self.address = f"unix:{self.lab.scratch}/proxy.sock"
        server.add_insecure_port(self.address)
        server.start()
        self.addCleanup(lambda: server.stop(None).wait())

    def enable(self):
        self.lab.atmctl("atm1", "server", "enable", "serv1")

    def is_draining(self):
        (server,) = (s for s in self.lab.status()["servers"] if s["name"] == "serv1")
        return all(service["mode"] == "draining" for service in server["services"])

    def drain(self, address, server="serv1", **options):
        command = self.command.replace(SOCKET, address).replace("serv1", server)
        return self.lab.run("atm2", "sh", "-ec", command, cwd=self.lab.scratch, **options)

    def test_it_drains_and_lists_each_client_once(self):
        self.assertCountEqual(self.drain(SOCKET).stdout.split(), self.clients)
        self.assertTrue(self.is_draining())

    def test_a_token_outlasts_new_connections_and_a_switchover(self):
        old = set(self.clients)

        def disturb(_):
            self.enable()
            self.clients.extend("%s:%d" % self.lab.connect().getsockname() for _ in range(20))

        self.proxy.after["ListConnections", 1] = disturb
        self.proxy.after["ListConnections", 2] = lambda _: self.lab.atmctl("atm1", "switchover")
        listed = self.drain(self.address).stdout.split()
        self.assertCountEqual([client for client in listed if client in old], old)
        self.assertEqual(self.proxy.calls["ListConnections"], 3)

    def test_a_lost_request_is_sent_again(self):
        self.proxy.before["SetServerState", 1] = lose
        self.drain(self.address)
        self.assertTrue(self.is_draining())

    def test_a_second_attempt_undoes_no_later_order(self):
        def interfere(context):
            self.assertTrue(self.is_draining())
            self.enable()
            lose(context)

        self.proxy.after["SetServerState", 1] = interfere
        done = self.drain(self.address, check=False)
        self.assertRegex(done.stderr, "(?i)aborted.*revision")
        self.assertEqual((done.returncode, self.proxy.calls["SetServerState"]), (1, 2))
        self.assertFalse(self.is_draining())

    def test_an_unknown_server_is_asked_for_once(self):
        done = self.drain(self.address, "serv9", check=False)
        self.assertRegex(done.stderr, "(?i)not_?found.*serv9")
        self.assertEqual((done.returncode, self.proxy.calls["SetServerState"]), (1, 1))


class Python(Client, unittest.TestCase):
    pass


class Go(Client, unittest.TestCase):
    pass


@unittest.skipUnless(shutil.which("grpcurl"), "Debian 12 has no grpcurl; conda-forge does")
class Grpcurl(unittest.TestCase):
    def test_the_examples_work(self):
        local, remote = read_blocks("API.md", "grpcurl")
        with Farm() as lab:
            socket = f"{lab.dir}/atm1/run/admin.sock"
            status = run("sh", "-ec", local.replace("/run/atmd/admin.sock", socket)).stdout
            self.assertEqual(len(json.loads(status)["atms"]), 3)
            for words in ("init", "issue --role operator alice --out alice.key"):
                run(PROGRAMS / "atmctl", "pki", *words.split(), cwd=lab.scratch)
            for atm in lab.atms:
                shutil.copy(lab.scratch / "cluster.key", lab.dir / atm)
            lab.atmctl("atm1", "server", "drain", "serv1", "--force")
            wait_for("a call", lambda: lab.run("client", "sh", "-ec", remote, cwd=lab.scratch))
            self.assertEqual(lab.status()["servers"][0]["services"][0]["mode"], "enabled")


class Health(unittest.TestCase):
    def test_an_atm_that_is_cut_off_is_not_serving(self):
        # HealthCheckResponse, encoded: field 1 is the status.
        serving, not_serving = b"\x08\x01", b"\x08\x02"
        with Farm() as lab, open_channel(lab, "atm3") as channel:
            check = channel.unary_unary("/grpc.health.v1.Health/Check")
            wait_for("SERVING", lambda: check(b"", timeout=30) == serving)
            lab.fault("cut", "atm3")
            wait_for("NOT_SERVING", lambda: check(b"", timeout=30) == not_serving)


if __name__ == "__main__":
    unittest.main()
