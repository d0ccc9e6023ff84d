"""A real Kubernetes control plane, kube-proxy and atm-kubernetes on the hosts of a lab.

etcd and the API server run on the host `gateway`.
The programs of Kubernetes must be on the PATH, and $ATM_KUBERNETES names the controller.
"""

import base64
import contextlib
import http.client
import json
import os
import shutil
import socket
import ssl
import threading

from lab import PROGRAMS, ROOT, TARGET, CommandFailed, Lab, read_blocks, run, wait_for

CONTROLLER = os.environ.get("ATM_KUBERNETES", TARGET / "kubernetes/debug/atm-kubernetes")
CHART = ROOT / "packaging/helm"
PAGE = "how-to/kubernetes-services.md"
ACCOUNT = "system:serviceaccount:atm-system:atm-kubernetes"
GATEWAY = "10.1.0.252"
CLIENT = "10.1.0.200"
PATIENCE = int(os.environ.get("ATM_PATIENCE", 180))  # Seconds.

# A busy test machine needs a longer lease than the default.
STEADY = "  HeartBeatDelay 1\n  MaxLostHeartbeats 3\nEndAtmPool"

# `atmctl join` would add the Server line.
SEPARATE_ATMS = """
Servers
  Server node1 10.1.0.11 tunnel
EndServers
AtmPool ATMs
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
  AddAtm 10.1.0.3
EndAtmPool
"""


def wait(what, condition):
    return wait_for(what, condition, PATIENCE, ignoring=(OSError, KeyError))


class ControlPlane:
    """etcd on the host `gateway`, API servers on any hosts, and an administrator's kubectl."""

    def __init__(self, lab, address=GATEWAY):
        self.lab, self.address, self.dir = lab, address, lab.scratch / "kubernetes"
        self.dir.mkdir()
        self.servers = {}
        key = "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"
        for options in (
            "-subj /CN=ca -keyout ca.key -out ca.crt",
            "-subj /CN=api -keyout api.key -out api.crt -CA ca.crt -CAkey ca.key "
            f"-addext subjectAltName=IP:{address},IP:10.96.0.1 -addext basicConstraints=CA:false",
        ):
            run("openssl", "req", "-x509", *key, *options.split(), cwd=self.dir)
        (self.dir / "tokens").write_text("admin,admin,1,system:masters\n")
        (self.dir / "audit.yaml").write_text(json.dumps({
            "apiVersion": "audit.k8s.io/v1", "kind": "Policy",
            "rules": [{"level": "Metadata", "users": [ACCOUNT]}]}))
        self.kubeconfig = self.write_kubeconfig("kubeconfig", "admin")
        self.tls = ssl.create_default_context(cafile=self.dir / "ca.crt")
        self.tls.check_hostname = False
        url = f"http://{GATEWAY}:2379"
        self.start("gateway", "etcd", "--listen-client-urls", url, "--advertise-client-urls", url)

    def write_kubeconfig(self, name, token):
        authority = base64.b64encode((self.dir / "ca.crt").read_bytes()).decode()
        cluster = {"server": f"https://{self.address}:6443",
                   "certificate-authority-data": authority}
        (self.dir / name).write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "lab",
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
            "clusters": [{"name": "lab", "cluster": cluster}],
            "users": [{"name": "lab", "user": {"token": token}}]}))
        return self.dir / name

    def environment(self, **more):
        kept = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
        return {**kept, "HOME": str(self.dir), "KUBECONFIG": str(self.kubeconfig), **more}

    def start(self, host, program, *argv, **environment):
        """Starts a program in the directory of the cluster, where it also has its log."""
        with open(self.dir / f"{os.path.basename(program)}-{host}.log", "a") as log:
            return self.lab.start(host, program, *argv, cwd=self.dir, stdout=log, stderr=log,
                                  env=self.environment(**environment))

    def start_server(self, host="gateway", prefix="/registry"):
        """With another `prefix`, the API server has lost all its objects."""
        self.servers[host] = self.start(
            host, "kube-apiserver", f"--etcd-servers=http://{GATEWAY}:2379",
            f"--etcd-prefix={prefix}", f"--advertise-address={self.lab.address(host)}",
            "--tls-cert-file=api.crt", "--tls-private-key-file=api.key",
            "--token-auth-file=tokens", "--authorization-mode=RBAC",
            "--audit-policy-file=audit.yaml", "--audit-log-path=audit.log",
            "--service-cluster-ip-range=10.96.0.0/16,fd00:96::/112",
            "--service-account-issuer=lab", "--service-account-key-file=api.crt",
            "--service-account-signing-key-file=api.key",
            # It needs a newer etcd.
            "--feature-gates=SizeBasedListCostEstimate=false",
            # The controller that would remove these taints does not run.
            "--disable-admission-plugins=TaintNodesByCondition")
        wait("the API server", lambda: self.call("GET", "/readyz", at=self.lab.address(host)))

    def stop_server(self, host="gateway"):
        self.lab.stop(self.servers.pop(host))

    def kubectl(self, *argv, host="client", **options):
        with self.lab.inside(host):
            return run("kubectl", *argv, env=self.environment(), timeout=PATIENCE, **options).stdout

    def apply(self, *objects):
        listed = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.kubectl("apply", "--validate=false", "-f", "-", input=json.dumps(listed))

    def call(self, method, path, body=None, at=None, user=None):
        """Returns the response's body. It is much cheaper than kubectl."""
        connection = http.client.HTTPSConnection(at or self.address, 6443, timeout=60,
                                                 context=self.tls)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": "Bearer admin", "Content-Type": kind}
        if user:
            headers["Impersonate-User"] = user
        with self.lab.inside("client"), contextlib.closing(connection):
            connection.request(method, path, body and json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise CommandFailed(f"{method} {path}: {response.status} {text}")
        return text

    def get(self, path):
        return json.loads(self.call("GET", path))

    def audit(self):
        """Returns the controller's requests."""
        return [json.loads(line) for line in (self.dir / "audit.log").read_text().split("\n")[:-1]]


class Cluster(Lab):
    """Three ATMs with a configuration of the how-to page, and a control plane.

    `nodes` maps the number of each node to its host. With `conf=None`, ATM is not set up.
    """

    def __init__(self, nodes, conf, *proxy_options):
        super().__init__(None, "--servers", "2", "--gateway", "--no-daemons")
        self.nodes, self.proxy_options = nodes, proxy_options
        self.daemons, self.proxies, self.namespaces = {}, {}, []
        self.sockets = contextlib.ExitStack()
        try:
            self.kubernetes = ControlPlane(self)
            self.kubernetes.start_server()
            if conf:
                self._start_atms(conf.replace("EndAtmPool", STEADY))
                self.install_rbac()
        except BaseException:
            self.down()
            raise

    @classmethod
    def with_separate_atms(cls):
        """The nodes are serv1, with atmd, and serv2, without."""
        part, *_ = read_blocks(PAGE, "More nodes, or separate ATMs")
        return cls({1: "serv1", 2: "serv2"}, SEPARATE_ATMS + part, "--proxy-mode=nftables")

    @classmethod
    def with_three_machines(cls, *proxy_options, edit=str):
        conf = read_blocks(PAGE, "Start the ATMs")[1]
        return cls({1: "atm1", 2: "atm2", 3: "atm3"}, edit(conf), *proxy_options)

    def down(self):
        if logs := os.environ.get("ATM_LOGS"):
            os.makedirs(logs, exist_ok=True)
            for log in self.scratch.glob("kubernetes/*.log"):
                shutil.copy(log, logs)
        with contextlib.suppress(AttributeError):
            self.sockets.close()
            for namespace in self.namespaces:
                run("ip", "netns", "delete", namespace, check=False)
        super().down()

    def _start_atms(self, conf):
        self.conf, here = conf, self.kubernetes.dir
        for words in "init", "issue --role part k8s", "issue --role server node1":
            run(PROGRAMS / "atmctl", "pki", *words.split(), cwd=here)
        for host in sorted({*self.atms, self.nodes[1]}):
            key = "cluster.key" if host in self.atms else "node1.key"
            shutil.copy(here / key, self.dir / host / "cluster.key")
            (self.dir / host / "clusterserver.conf").write_text(self.conf)
            self.start_atmd(host)
        self.wait_until_redundant()

    def start_atmd(self, host):
        settings = self.dir / host / "atmd.toml"
        self.daemons[host] = self.kubernetes.start(host, "atmd", "--config", settings)

    def wait_until_redundant(self):
        def is_redundant():
            status = self.status()
            return status["active"] and [a["reachable"] for a in status["atms"]] == [True] * 3 \
                and not status["membership_change"]

        wait("three ATMs", is_redundant)

    def install_rbac(self):
        rights = run("helm", "template", "atm-kubernetes", CHART, "--namespace=atm-system",
                     "--set=image=none,existingSecret=none,endpoints={none}",
                     "--show-only=templates/rbac.yaml")
        self.kubernetes.apply({"apiVersion": "v1", "kind": "Namespace",
                               "metadata": {"name": "atm-system"}})
        self.kubernetes.kubectl("apply", "--validate=false", "-f", "-", input=rights.stdout)
        token = self.kubernetes.kubectl("create", "token", "-n", "atm-system", "atm-kubernetes")
        self.kubernetes.write_kubeconfig("controller.kubeconfig", token.strip())

    def start_controller(self, *options):
        endpoints = ",".join(self.address(atm) for atm in self.atms)
        return self.kubernetes.start("gateway", CONTROLLER, "--key=k8s.key", "--endpoints",
                                     endpoints, *options, KUBECONFIG="controller.kubeconfig")

    def part(self):
        for atm in self.atms:
            if self.daemons[atm].poll() is None:
                return json.loads(self.atmctl(atm, "--output", "json", "part", "show", "k8s"))

    def node_addresses(self, number):
        address = self.address(self.nodes[number])
        return address, "fd00:10:1::" + address.split(".")[-1]

    def route_pods(self, number):
        ipv4, ipv6 = self.node_addresses(number)
        for host in {*self.atms, "gateway", *self.nodes.values()} - {self.nodes[number]}:
            self.ip(host, f"route add 10.244.{number}.0/24 via {ipv4}",
                    f"route add fd00:244:{number}::/64 via {ipv6}")
        self.run(self.nodes[number], "sysctl", "-w", "net.ipv4.ip_forward=1",
                 "net.ipv6.conf.all.forwarding=1")

    def add_nodes(self, **labels):
        """Registers the nodes, each with a pod and kube-proxy."""
        for number in self.nodes:
            self.register_node(number, **labels)
            self.route_pods(number)
            self.add_pod(number)
            self.start_proxy(number)

    def ip(self, host, *commands):
        run("ip", "-n", self.hosts[host]["namespace"], "-batch", "-", input="\n".join(commands))

    def start_proxy(self, number):
        self.proxies[number] = self.kubernetes.start(
            self.nodes[number], "kube-proxy", "--kubeconfig=kubeconfig", *self.proxy_options,
            f"--hostname-override=node{number}", "--cluster-cidr=10.244.0.0/16,fd00:244::/32",
            # Zero leaves the machine's own limits alone.
            "--conntrack-max-per-core=0", "--conntrack-tcp-timeout-established=0",
            "--conntrack-tcp-timeout-close-wait=0")

        def is_healthy():
            with self.inside(self.nodes[number]):
                connection = http.client.HTTPConnection("127.0.0.1", 10256, timeout=5)
                with contextlib.closing(connection):
                    connection.request("GET", "/healthz")
                    return connection.getresponse().status == 200

        wait("kube-proxy", is_healthy)

    def register_node(self, number, **labels):
        """Creates the Node object, as a kubelet would."""
        addresses = self.node_addresses(number)
        self.kubernetes.call("POST", "/api/v1/nodes", {
            "metadata": {"name": f"node{number}", "labels": labels},
            "status": {"addresses": [{"type": "InternalIP", "address": a} for a in addresses]}})

    def add_pod(self, number):
        """Adds a network namespace behind a node, which serves TCP and UDP port 8080."""
        pod, node = f"pod{number}", self.nodes[number]
        namespace = self.hosts[node]["namespace"].replace(node, pod)
        run("ip", "netns", "add", namespace)
        self.namespaces.append(namespace)
        self.hosts[pod] = {"namespace": namespace}
        self.ip(node, f"link add pod type veth peer eth0 netns {namespace}", "link set pod up",
                f"address add 10.244.{number}.1/24 dev pod",
                f"address add fd00:244:{number}::1/64 dev pod nodad")
        self.ip(pod, "link set eth0 up", f"address add 10.244.{number}.5/24 dev eth0",
                f"address add fd00:244:{number}::5/64 dev eth0 nodad",
                f"route add default via 10.244.{number}.1",
                f"route add default via fd00:244:{number}::1")
        self.serve(pod, 8080)

    def serve(self, host, port):
        """Replies to each message with the host's name and the address that it came from."""

        def reply(peer):
            return f"{host} {peer[0].removeprefix('::ffff:')}".encode()

        def serve_connection(connection, peer):
            with connection:
                while connection.recv(100):
                    connection.sendall(reply(peer))

        def serve_tcp():
            while True:
                _in_background(serve_connection, *tcp.accept())

        def serve_udp():
            while peer := udp.recvfrom(100)[1]:
                udp.sendto(reply(peer), peer)

        with self.inside(host):
            tcp = socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
            udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        udp.bind(("", port))
        for listener, serve in (tcp, serve_tcp), (udp, serve_udp):
            self.sockets.enter_context(listener)
            _in_background(serve)

    def connect(self, address, port=80, kind=socket.SOCK_STREAM, source="", timeout=5,
                host="client"):
        with self.inside(host):
            family = socket.AF_INET6 if ":" in address else socket.AF_INET
            connection = self.sockets.enter_context(socket.socket(family, kind))
        try:
            connection.settimeout(timeout)
            connection.bind((source, 0))
            connection.connect((address, port))
        except OSError:
            connection.close()
            raise
        return connection

    def ask(self, *where, **how):
        """Returns the pod that answers a new connection, and the client's address as it sees it."""
        with self.connect(*where, **how) as connection:
            return ask(connection)


def ask(connection):
    connection.sendall(b"?")
    reply = connection.recv(100)
    if not reply:
        raise ConnectionError("the connection was closed")
    return tuple(reply.decode().split())


def _in_background(function, *arguments):
    def serve():
        with contextlib.suppress(OSError):
            function(*arguments)

    threading.Thread(target=serve, daemon=True).start()
