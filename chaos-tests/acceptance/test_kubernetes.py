"""atm-kubernetes with a real API server and kube-proxy. Run with `make test-kubernetes`.

The ATMs are separate machines. node1 has atmd, and node2 is reached by NAT.
"""

import signal
import socket
import statistics
import unittest

from kubernetes_case import (ADDRESSES, CLASS, EXCLUDE, SERVICES, Case, local, port, service,
                             slices)
from kubernetes_lab import ACCOUNT, CLIENT, PATIENCE, Cluster, wait
from lab import CommandFailed

NAT_SOURCE = "10.1.0.50"
BOTH = {"pod1", "pod2"}


class Services(Case):
    @classmethod
    def setUpClass(cls):
        cls.use(Cluster.with_separate_atms())

    def test_kubectl_apply_leads_to_a_reply(self):
        for make in service, local:
            times = [self.time_first_reply(make(f"{make.__name__}{it}")) for it in range(4)]
            print(f"\nfrom kubectl apply to the first reply ({make.__name__}):",
                  *(f"{it:.2f}" for it in times), f"s, median {statistics.median(times):.2f} s")

    def test_connections_survive_a_crash_a_restart_and_a_drain(self):
        address = self.create(local("shop"))
        opened = self.open_connections(address)
        self.assertEqual(set(opened.values()), {("pod1", CLIENT), ("pod2", NAT_SOURCE)})

        crashed = self.lab.active()
        self.lab.stop(self.lab.daemons[crashed])
        try:
            self.assert_alive(opened)
            # The controller goes on with the ATMs that are left.
            self.create(service("mail"))
        finally:
            self.lab.start_atmd(crashed)
            self.lab.wait_until_redundant()

        version = self.version()
        self.restart_controller()
        self.wait_until_reconciled()
        self.assert_alive(opened)
        self.assertEqual((self.addresses("shop"), self.version()), ([address], version))

        for node, other in ("node1", "pod2"), ("node2", "pod1"):
            self.api.kubectl("cordon", node)
            self.wait_for_pods(address, {other})
            self.assert_alive(opened)
            self.api.kubectl("uncordon", node)
            self.wait_for_pods(address, BOTH)

    def test_an_excluded_or_deleted_node_is_drained(self):
        """kubernetes-sigs/cloud-provider-azure#401: a label that was added later had no effect."""
        address = self.create(local("shop"))
        opened = self.open_connections(address)
        self.patch_node("node1", metadata={"labels": {EXCLUDE: ""}})
        self.wait_for_pods(address, {"pod2"})
        self.assert_alive(opened)
        self.patch_node("node1", metadata={"labels": {EXCLUDE: None}})

        self.patch_node("node2", metadata={"finalizers": ["example.org/wait"]})
        self.api.call("DELETE", "/api/v1/nodes/node2")
        try:
            self.wait_for_nodes(node1="enabled", node2="drained")
            self.assert_alive(opened)
        finally:
            self.patch_node("node2", metadata={"finalizers": None})
        try:
            self.wait_for_nodes(node1="enabled")
            self.assert_alive(opened)
        finally:
            self.lab.stop(self.lab.proxies[2])
            self.lab.register_node(2)
            self.lab.start_proxy(2)

    def test_cordoning_causes_no_outage(self):
        """kubernetes#65013 and #44997: all nodes, or those with the pods, were cut off."""
        wanted = local("shop")
        address = self.create(wanted, pods=[1])
        self.api.kubectl("cordon", "node1")
        self.wait_until_reconciled()
        self.wait_for_pods(address, {"pod1"})
        self.api.apply(*slices(wanted))
        self.wait_for_pods(address, {"pod2"})
        self.api.kubectl("cordon", "node2")
        self.wait_for_pods(address, BOTH)

    def test_the_policy_local_follows_the_pods(self):
        wanted = local("shop")
        address = self.create(wanted)
        for pod in 1, 2:
            self.api.apply(*slices(wanted, [pod]))
            self.wait_for_pods(address, {f"pod{pod}"}, timeout=0.9)
            # A node without a pod is no fault.
            wait("no problem", lambda: self.lab.atmctl("atm1", "status", "--check"))

    def test_deletion_frees_the_address(self):
        """kube-vip#936 and cilium#30078: it stayed in use. kube-vip#368: no new one was shown."""
        wanted = service("shop", ports=[port(80, nodePort=30080)], clusterIP="10.96.0.80")
        address = self.create(wanted)
        created = self.read("shop")
        self.assertEqual(created["metadata"]["finalizers"], ["atm.internal/k8s"])
        self.wait_for_event("shop", "Assigned", address)

        self.lab.stop(self.controller)
        self.api.kubectl("delete", "service", "shop", "--wait=false")
        self.assertEqual(self.addresses("shop"), [address])
        self.start_controller()
        self.api.kubectl("wait", "--for=delete", "service/shop", f"--timeout={PATIENCE}s")
        self.assertEqual(self.hosts(), {})
        self.wait_for_silence(address)

        # The cluster IP and the NodePort are free as well.
        wanted["spec"]["loadBalancerIP"] = ADDRESSES[5]
        self.assertEqual(self.create(wanted), ADDRESSES[5])
        self.assertEqual(self.create(service("mail")), address)

    def test_another_type_or_a_removed_finalizer_frees_the_address(self):
        """metallb#190: a Service stayed reachable after it had become a NodePort."""
        address = self.create(service("shop"))
        self.create(service("mail"))
        self.lab.stop(self.controller)
        self.patch("shop", spec={"type": "NodePort", "loadBalancerClass": None})
        self.patch("mail", metadata={"finalizers": None})
        self.api.call("DELETE", f"{SERVICES}/mail")
        self.start_controller()
        wait("no virtual host", lambda: not self.hosts())
        self.wait_for_event("shop", "Released", address)
        self.assertNotIn("finalizers", self.read("shop")["metadata"])
        self.wait_for_silence(address)

    def test_a_requested_address_is_honoured(self):
        """kube-vip#574: a change of loadBalancerIP had no effect."""
        self.assertEqual(self.create(service("shop", loadBalancerIP=ADDRESSES[3])), ADDRESSES[3])
        self.api.apply(service("thief", loadBalancerIP=ADDRESSES[3]))
        self.wait_for_event("thief", "NoAddress", "belongs to another Service")
        self.patch("shop", spec={"loadBalancerIP": "10.1.0.1"})
        self.wait_for_event("shop", "NoAddress", "outside the ranges")
        self.assertEqual(self.hosts(), {"shop": [ADDRESSES[3]]})
        self.patch("shop", spec={"loadBalancerIP": ADDRESSES[4]})
        self.wait_for_pods(ADDRESSES[4], BOTH)
        self.assertEqual(self.wait_for_address("thief"), ADDRESSES[3])

    def test_tcp_and_udp_on_several_ports_and_both_ip_versions(self):
        """cilium#25530: the address of a dual-stack Service was allocated again and again."""
        ports = [port(80), port(53), port(53, "UDP")]
        requested = [ADDRESSES[2], "fd00:10:1::12a"]
        self.create(local("dns", ports=ports, ipFamilyPolicy="RequireDualStack",
                          annotations={"atm.internal/addresses": ",".join(requested)}))
        self.assertEqual(self.addresses("dns"), requested)
        self.wait_for_condition("dns", "Unverified")
        before = self.version(), self.read("dns")
        for address in requested:
            for where in (80,), (53,), (53, socket.SOCK_DGRAM):
                self.wait_for_pods(address, BOTH, *where)
        self.wait_until_reconciled()
        self.assertEqual((self.version(), self.read("dns")), before)

    def test_session_affinity_keeps_a_client_on_its_node(self):
        address = self.create(local("shop"))
        self.patch("shop", spec={"sessionAffinity": "ClientIP"})
        wait("one pod", lambda: len({self.lab.ask(address) for _ in range(30)}) == 1)

    def test_source_ranges_keep_other_clients_out(self):
        # kube-proxy does not filter at a NodePort, so only the ATM can do it for node2.
        address = self.create(local("shop"), pods=[2])
        self.patch("shop", spec={"loadBalancerSourceRanges": ["10.1.0.201/32", "192.0.2.0/24"]})
        self.wait_for_silence(address)
        self.wait_for_pods(address, {"pod2"}, source="10.1.0.201")
        self.assertRaises(OSError, self.lab.ask, address, timeout=2)

    def test_a_port_without_a_node_port_uses_only_tunnels(self):
        wanted = local("shop", allocateLoadBalancerNodePorts=False)
        self.api.apply(wanted, *slices(wanted))
        self.wait_for_pods(self.wait_for_address("shop"), {"pod1"}, timeout=0.9)

    def test_unsupported_and_refused_things_get_an_event_and_hold_up_nothing(self):
        self.api.apply(service("large", ports=[port(number) for number in range(1, 102)]))
        self.wait_for_event("large", "LimitReached", "NumServices")
        many = [f"192.0.{it // 256}.{it % 256}/32" for it in range(257)]
        self.api.apply(service("picky", loadBalancerSourceRanges=many))
        self.wait_for_event("picky", "Refused", "at most 256")
        annotations = {"metallb.io/address-pool": "first"}
        self.create(service("shop", annotations, ports=[port(80), port(9, "SCTP")]))
        self.wait_for_event("shop", "Unsupported", "9/SCTP")
        self.wait_for_event("shop", "Unsupported", "address-pool")
        self.restart_controller()
        self.wait_until_reconciled()
        self.assertEqual(len(self.events(self.read("shop")["metadata"]["uid"], "Unsupported")), 2)
        self.assertEqual(len(self.events(self.read("picky")["metadata"]["uid"], "Refused")), 1)

    def test_a_node_that_the_atms_refuse_holds_up_no_other(self):
        # An ATM cannot be reached by NAT.
        status = {"addresses": [{"type": "InternalIP", "address": "10.1.0.1"}]}
        self.api.call("POST", "/api/v1/nodes", {"metadata": {"name": "atm1"}, "status": status})
        self.addCleanup(self.api.call, "DELETE", "/api/v1/nodes/atm1")
        self.wait_for_event("atm1", "Refused", kind="/api/v1/nodes")
        self.patch_node("node2", metadata={"labels": {EXCLUDE: ""}})
        self.wait_for_nodes(node1="enabled", node2="drained")

    def test_other_classes_and_other_writers_are_left_alone(self):
        """metallb#2177: two controllers kept rewriting the status."""
        self.api.apply(service("other", loadBalancerClass="example.org/other"),
                       service("plain", loadBalancerClass=None))
        address = self.create(service("shop"))
        self.wait_for_condition("shop", "Serving")
        ingress = [{"ip": address, "ports": [{"port": 80, "protocol": "TCP"}]}]
        self.patch("shop/status", status={"loadBalancer": {"ingress": ingress}})
        before = self.api.get(SERVICES)["items"]
        self.wait_until_reconciled()
        self.assertEqual(self.api.get(SERVICES)["items"], before)
        self.lab.stop(self.controller)
        self.start_controller("--default-class")
        self.wait_for_address("plain")
        self.assertEqual(self.hosts().keys(), {"shop", "plain"})

    def test_a_restart_with_waiting_services_changes_no_address(self):
        """metallb#1774, #2443 and #2723: a waiting Service got the address of a running one."""
        self.api.apply(service("a-first", type="ClusterIP", loadBalancerClass=None))
        self.api.apply(*(service(f"s{number}") for number in range(8)))
        wait("eight addresses", lambda: len(self.hosts()) == 8)
        hosts = self.hosts()
        self.patch("a-first", spec={"type": "LoadBalancer", "loadBalancerClass": CLASS})
        self.wait_for_event("a-first", "NoAddress", "no free IPv4 address")
        self.restart_controller()
        self.wait_until_reconciled()
        self.assertEqual(self.hosts(), hosts)
        self.api.kubectl("delete", "service", "s3")
        hosts["a-first"] = hosts.pop("s3")
        self.wait_for_address("a-first")
        self.assertEqual({name: self.addresses(name) for name in hosts}, hosts)

    def test_two_controllers_do_no_harm(self):
        """metallb#725: both gave out addresses."""
        second, names = self.start_controller(), [f"s{number}" for number in range(8)]
        self.api.apply(*map(service, names))
        self.assertCountEqual(map(self.wait_for_address, names), ADDRESSES)
        self.assertEqual({name: self.addresses(name) for name in names}, self.hosts())
        for name in names:
            self.wait_for_event(name, "Assigned")
            self.assertEqual(len(self.events(self.read(name)["metadata"]["uid"], "Assigned")), 1)

        # The second one sleeps through changes, and wakes up with an outdated cache.
        second.send_signal(signal.SIGSTOP)
        self.api.kubectl("delete", "service", "s0")
        self.patch_node("node2", metadata={"labels": {EXCLUDE: ""}})
        self.api.apply(service("new"))
        self.wait_for_address("new")
        self.wait_for_nodes(node1="enabled", node2="drained")
        version = self.version()
        self.lab.stop(self.controller)
        second.send_signal(signal.SIGCONT)
        self.wait_until_reconciled()
        self.assertEqual(self.version(), version)

    def test_a_dead_or_empty_api_server_changes_nothing(self):
        address = self.create(local("shop"))
        opened, version = self.open_connections(address), self.version()
        log = self.api.dir / "atm-kubernetes-gateway.log"

        def wait_for_log(text):
            """Restarts the controller, and waits for a line in its log."""
            start = len(log.read_text())
            self.restart_controller()
            wait(text, lambda: text in log.read_text()[start:])

        self.api.stop_server()
        # kube-proxy would follow the empty API server.
        for proxy in self.lab.proxies.values():
            proxy.send_signal(signal.SIGSTOP)
        try:
            wait_for_log("cannot watch")
            self.api.start_server(prefix="/empty")
            wait_for_log("Unauthorized")
            self.lab.install_rbac()
            wait_for_log("watching Services")
            # The empty API server is another cluster, with another identity and no nodes.
            self.wait_until_reconciled("PartInUse")
            self.assert_alive(opened)
            self.assertEqual(self.version(), version)
        finally:
            self.api.stop_server()
            self.api.start_server()
            self.lab.install_rbac()
            for number, proxy in self.lab.proxies.items():
                self.lab.stop(proxy)
                self.lab.start_proxy(number)
        self.restart_controller()

        # A running controller outlasts the API server, and new connections need neither.
        self.wait_until_reconciled()
        self.api.stop_server()
        try:
            self.wait_for_pods(address, BOTH)
        finally:
            self.api.start_server()
        self.wait_until_reconciled()
        self.assert_alive(opened)
        self.assertEqual(self.version(), version)

    def test_the_controller_uses_all_its_rights_and_cannot_change_a_spec(self):
        self.create(service("shop"))
        self.wait_for_event("shop", "Assigned")
        role = "atm-system:atm-kubernetes"
        rules = self.api.get(f"/apis/rbac.authorization.k8s.io/v1/clusterroles/{role}")
        granted = {(resource, verb) for rule in rules["rules"]
                   for resource in rule["resources"] for verb in rule["verbs"]}
        used = {("/".join(filter(None, map(it["objectRef"].get, ("resource", "subresource")))),
                 it["verb"]) for it in self.api.audit() if "objectRef" in it}
        self.assertEqual(used, granted)
        patch = {"spec": {"externalIPs": ["192.0.2.1"]}}
        with self.assertRaisesRegex(CommandFailed, "forbidden"):
            self.api.call("PATCH", f"{SERVICES}/shop", patch, user=ACCOUNT)
        self.api.call("PATCH", f"{SERVICES}/shop/status", patch, user=ACCOUNT)
        self.assertNotIn("externalIPs", self.read("shop")["spec"])


if __name__ == "__main__":
    unittest.main()
