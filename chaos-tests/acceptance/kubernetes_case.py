"""The objects and assertions that the tests of atm-kubernetes share.

There is no kubelet, so these tests write the Nodes and the EndpointSlices.
"""

import contextlib
import time
import unittest

from kubernetes_lab import PATIENCE, ask, wait

SERVICES = "/api/v1/namespaces/default/services"
SLICES = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"
CLASS = "atm.internal/load-balancer"
EXCLUDE = "node.kubernetes.io/exclude-from-external-load-balancers"
ADDRESSES = [f"10.1.0.{host}" for host in range(128, 136)]


def port(number, protocol="TCP", **more):
    name = f"{protocol.lower()}-{number}"
    return {"name": name, "port": number, "protocol": protocol, "targetPort": 8080, **more}


def service(name, annotations=None, **spec):
    spec = {"type": "LoadBalancer", "loadBalancerClass": CLASS, "ports": [port(80)], **spec}
    metadata = {"name": name, "annotations": annotations}
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}


def local(name, **spec):
    """With this policy, the pod that answers shows which node the ATM has chosen."""
    return service(name, externalTrafficPolicy="Local", **spec)


def slices(of, pods=(1, 2), **conditions):
    name = of["metadata"]["name"]
    return [{
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": family,
        "metadata": {"name": f"{name}-{family.lower()}",
                     "labels": {"kubernetes.io/service-name": name}},
        "ports": [{"name": p["name"], "protocol": p["protocol"], "port": 8080}
                  for p in of["spec"]["ports"]],
        "endpoints": [{"addresses": [form % pod], "nodeName": f"node{pod}",
                       "conditions": conditions} for pod in pods],
    } for family, form in (("IPv4", "10.244.%d.5"), ("IPv6", "fd00:244:%d::5"))]


class Case(unittest.TestCase):
    """A subclass passes its Cluster to `use`. Each test starts with a controller and no Service."""

    @classmethod
    def use(cls, lab, **labels):
        cls.lab, cls.api, cls.labels = cls.enterClassContext(lab), lab.kubernetes, labels
        lab.add_nodes(**labels)
        lab.ip("client", "address add 10.1.0.201/24 dev eth0")

    def setUp(self):
        self.controller = self.start_controller()
        self.wait_for_nodes(**{f"node{number}": "enabled" for number in self.lab.nodes})

    def tearDown(self):
        self.start_controller()
        self.api.call("DELETE", f"{SLICES}?labelSelector=kubernetes.io/service-name!=kubernetes")
        self.api.kubectl("delete", "services", "--all-namespaces",
                         "--field-selector=metadata.name!=kubernetes")
        for number in self.lab.nodes:
            self.patch_node(f"node{number}", spec={"unschedulable": None},
                            metadata={"labels": {EXCLUDE: self.labels.get(EXCLUDE)}})
        wait("no virtual host", lambda: not self.hosts())

    def start_controller(self, *options):
        controller = self.lab.start_controller(*options)
        self.addCleanup(self.lab.stop, controller)
        return controller

    def restart_controller(self, *options):
        self.lab.stop(self.controller)
        self.controller = self.start_controller(*options)

    def create(self, wanted, pods=(1, 2)):
        """Applies a Service, and returns its first address once that reaches all the pods."""
        self.api.apply(wanted, *slices(wanted, pods))
        address = self.wait_for_address(wanted["metadata"]["name"])
        self.wait_for_pods(address, {f"pod{pod}" for pod in pods})
        return address

    def read(self, name):
        return self.api.get(f"{SERVICES}/{name}")

    def patch(self, name, **patch):
        self.api.call("PATCH", f"{SERVICES}/{name}", patch)

    def patch_node(self, name, **patch):
        self.api.call("PATCH", f"/api/v1/nodes/{name}", patch)

    def addresses(self, name):
        return [it["ip"] for it in self.read(name)["status"]["loadBalancer"].get("ingress", [])]

    def wait_for_address(self, name):
        return wait(f"the address of {name}", lambda: self.addresses(name))[0]

    def hosts(self):
        hosts = self.lab.part()["virtual_hosts"]
        return {host["name"].removesuffix(".default"): host["addresses"] for host in hosts}

    def version(self):
        return self.lab.part()["summary"]["version"]

    def events(self, uid, reason):
        events = self.api.get(f"/api/v1/events?fieldSelector=involvedObject.uid={uid}")["items"]
        return [event["message"] for event in events if event["reason"] == reason]

    def wait_for_event(self, name, reason, text="", kind=SERVICES):
        uid = self.api.get(f"{kind}/{name}")["metadata"]["uid"]
        wait(f"{reason}: {text}", lambda: any(text in it for it in self.events(uid, reason)))

    def wait_for_condition(self, name, reason, text="", kind="Ready"):
        def matches():
            found = {it["type"]: it for it in self.read(name)["status"]["conditions"]}
            condition = found[f"atm.internal/{kind}"]
            if condition["reason"] != reason or text not in condition["message"]:
                raise KeyError(condition)
            return condition

        return wait(f"{reason}: {text}", matches)

    def wait_for_nodes(self, **states):
        def read():
            servers = {it["name"]: it["servers"] for it in self.lab.part()["pools"]}["nodes"]
            return {it["name"]: "drained" if it["drained"] else "enabled" for it in servers}

        wait(f"the nodes {states}", lambda: read() == states)

    def wait_for_pods(self, address, pods, *where, **how):
        """Waits until 20 new connections in a row succeed, and reach exactly these pods."""
        wait(f"{pods} at {address}",
             lambda: {self.lab.ask(address, *where, **how)[0] for _ in range(20)} == pods)

    def wait_for_silence(self, address):
        def is_silent():
            try:
                return not self.lab.ask(address, timeout=2)
            except OSError:
                return True

        wait(f"no reply from {address}", is_silent)

    def wait_until_reconciled(self, refusal="Unsupported"):
        """Returns when a controller has looked at all objects that exist now.

        It then refuses a new Service, with an event whose reason must be `refusal`.
        """
        self.api.call("POST", SERVICES, service("marker", ports=[port(9, "SCTP")]))
        self.wait_for_event("marker", refusal)
        self.api.call("DELETE", f"{SERVICES}/marker")

    def open_connections(self, address, pods=("pod1", "pod2")):
        """Returns connections to all the pods, each with its first reply."""
        opened = {}
        while len(opened) < 18 or {pod for pod, _ in opened.values()} != set(pods):
            self.assertLess(len(opened), 100)
            connection = self.enterContext(self.lab.connect(address, timeout=PATIENCE))
            opened[connection] = ask(connection)
        return opened

    def time_first_reply(self, wanted):
        """Applies a Service, and returns the seconds until a client gets a reply."""
        self.api.apply(*slices(wanted))
        # kube-proxy delays a change that follows others within a second.
        time.sleep(2)
        start = time.monotonic()
        self.api.apply(wanted)
        while time.monotonic() < start + PATIENCE:
            with contextlib.suppress(OSError):
                # An ARP request that comes too early is repeated only after 1 s.
                for address in self.addresses(wanted["metadata"]["name"]):
                    self.lab.ask(address, timeout=0.3)
                    return time.monotonic() - start
            time.sleep(0.02)
        self.fail("no reply")

    def assert_alive(self, opened):
        self.assertEqual({connection: ask(connection) for connection in opened}, opened)
