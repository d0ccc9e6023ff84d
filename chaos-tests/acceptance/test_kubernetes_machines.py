"""Three machines that are both nodes and ATMs. Run with `make test-kubernetes`."""

import contextlib
import socket
import threading
import time
import unittest

from kubernetes_case import ADDRESSES, EXCLUDE, SERVICES, Case, local, port, service, slices
from kubernetes_lab import CLIENT, Cluster, ask, wait
from lab import CommandFailed, wait_for

ALL = {"pod1", "pod2", "pod3"}
KUBEADM = {"node-role.kubernetes.io/control-plane": "", EXCLUDE: ""}


class Traffic:
    """The tests that depend on kube-proxy."""

    def test_each_machine_serves_clients_pods_and_nodes(self):
        address = self.create(local("shop", ports=[port(80), port(53, "UDP")]), pods=[1, 2, 3])
        self.wait_for_pods(address, ALL, 53, socket.SOCK_DGRAM)
        self.assertEqual(self.lab.ask(address)[1], CLIENT)
        wanted = service("mail")
        for pod in 1, 2, 3:
            address = self.create(wanted, pods=[pod])
            for host in *self.lab.atms, f"pod{pod % 3 + 1}":
                self.wait_for_pods(address, {f"pod{pod}"}, host=host)

    def test_probes_pass_wherever_the_only_pod_is(self):
        for pod in 1, 2, 3:
            wanted = local(f"shop{pod}")
            self.api.apply(wanted, *slices(wanted, [pod]))

        def read_evidence():
            hosts = self.lab.status()["virtual_hosts"]
            return [it["evidence"]["state"] for host in hosts for it in host["services"]]

        wait("probes", lambda: read_evidence() == ["probe"] * 3)
        # Both backups probe in turn, and one of them has the pod.
        for _ in range(20):
            time.sleep(1)
            self.assertEqual(read_evidence(), ["probe"] * 3)
        self.lab.atmctl("atm1", "status", "--check")

    def test_probes_do_not_stay_with_a_lost_pod(self):
        wanted = local("shop", loadBalancerIP=ADDRESSES[4])
        lost = slices(wanted, [1])[0]
        lost["endpoints"][0]["addresses"] = ["10.244.1.6"]
        self.api.apply(wanted, lost)
        self.wait_for_condition("shop", "Failing")
        self.api.apply(*slices(wanted, [1]))
        # The kernel's own timeout for the entry of an unanswered SYN is 120 s.
        wait_for("a probe", lambda: "status: True" in self.api.kubectl(
            "get", "service", "shop", "-o", "jsonpath=status: {.status.conditions[1].status}"), 60)

    def test_a_tenant_reaches_no_port_of_a_node(self):
        """kube-vip#1285: a Service's address led to the node's API server and kubelet."""
        for host in self.lab.atms:
            self.lab.serve(host, 22)
        self.create(service("private", ports=[port(80, nodePort=30432)],
                            loadBalancerSourceRanges=[f"{CLIENT}/32"]))
        door = service("door", ports=[port(22), port(22, "UDP"), port(30432)])
        door["metadata"]["labels"] = {"service.kubernetes.io/service-proxy-name": "none"}
        self.api.apply(door, *slices(door, [1, 2, 3]))
        address = self.wait_for_address("door")
        deadline = time.monotonic() + 8
        while time.monotonic() < deadline:
            for where in (22,), (22, socket.SOCK_DGRAM), (30432,):
                with self.assertRaises(OSError, msg=where):
                    self.lab.ask(address, *where, source="10.1.0.201", timeout=0.2)
        for host in self.lab.atms:
            counter = self.lab.run(host, "nft", "list counter inet atm_server untranslated").stdout
            self.assertNotIn("packets 0 ", counter)
        self.wait_for_condition("door", "Failing", "they end there")
        # kube-proxy would drop its probes, which is no fault.
        wait("no alarm", lambda: "private" not in str(self.lab.status()["parts"]))

    def test_connections_survive_the_loss_of_any_machine_but_their_pods(self):
        for _ in range(2):
            lost = self.lab.active()
            pod = int(lost[-1]) % 3 + 1
            opened = self.open_connections(self.create(service("shop"), [pod]), [f"pod{pod}"])
            with self.cut(lost):
                self.assert_alive(opened)

    def test_a_connection_through_a_lost_machine_is_reset(self):
        opened = self.open_connections(self.create(local("shop"), [1, 2, 3]), ALL)
        lost = self.lab.active()
        with self.cut(lost):
            for connection, reply in opened.items():
                if reply[0] == f"pod{lost[-1]}":
                    self.assertRaises(ConnectionResetError, ask, connection)
                else:
                    self.assertEqual(ask(connection), reply)

    def test_the_last_pod_serves_while_kube_proxy_restarts_and_while_it_terminates(self):
        wanted = local("shop")
        address = self.create(wanted, pods=[2])

        def ask_for(seconds):
            deadline = time.monotonic() + seconds
            while time.monotonic() < deadline:
                self.assertEqual(self.lab.ask(address), ("pod2", CLIENT))
                time.sleep(0.1)

        self.lab.stop(self.lab.proxies[2])
        try:
            ask_for(10)
        finally:
            self.lab.start_proxy(2)
        self.api.apply(*slices(wanted, [2], ready=False, serving=True, terminating=True))
        ask_for(10)

    def test_a_udp_client_with_one_port_follows_its_pod(self):
        """kubernetes#113250: datagrams that came before the rules left a stale conntrack entry."""
        wanted = local("dns", ports=[port(53, "UDP")], loadBalancerIP=ADDRESSES[2])
        client = self.lab.connect(ADDRESSES[2], 53, socket.SOCK_DGRAM, timeout=0.1)
        self.api.apply(wanted)
        for pod in 1, 2, 3, 1:
            self.api.apply(*slices(wanted, [pod]))
            wait(f"pod{pod}", lambda: ask(client)[0] == f"pod{pod}")

    def test_a_rolling_update_refuses_no_client(self):
        """metallb#2577 and #2074: terminating pods got all new connections, or none."""
        wanted = local("shop")
        address = self.create(wanted, pods=[1])
        for old, new in (1, 2), (2, 3):
            both = slices(wanted, [old, new])
            for it in both:
                it["endpoints"][0]["conditions"] = {
                    "ready": False, "serving": True, "terminating": True}
            self.api.apply(*both)
            wait("the new pod", lambda: self.ask_or_fail(address) == f"pod{new}")
            self.api.apply(*slices(wanted, [new]))
            self.assertEqual({self.ask_or_fail(address) for _ in range(50)}, {f"pod{new}"})

    def ask_or_fail(self, address):
        try:
            return self.lab.ask(address)[0]
        except OSError as error:
            self.fail(error)

    @contextlib.contextmanager
    def cut(self, host):
        self.lab.fault("cut", host)
        try:
            yield
        finally:
            self.lab.fault("heal", host)
            self.lab.wait_until_redundant()


class K3s(Traffic, Case):
    """kube-proxy as k3s starts it. The ATMs cannot reach its /healthz."""

    @classmethod
    def setUpClass(cls):
        cls.use(Cluster.with_three_machines("--proxy-mode=iptables",
                                            "--healthz-bind-address=127.0.0.1"))


class Kubeadm(Traffic, Case):
    """kubeadm's labels, and the tests that need only one of kube-proxy's modes."""

    @classmethod
    def setUpClass(cls):
        cls.use(Cluster.with_three_machines("--proxy-mode=nftables"), **KUBEADM)

    def test_a_drain_moves_a_sticky_client_and_waits_for_its_connection(self):
        wanted = local("shop", sessionAffinity="ClientIP")
        self.api.apply(wanted, *slices(wanted, [1, 2, 3]))
        address = self.wait_for_address("shop")

        def wait_for_another(*earlier):
            pods = wait("another pod", lambda: {self.lab.ask(address)[0] for _ in range(5)}
                        - set(earlier))
            self.wait_for_pods(address, pods)
            return pods.pop()

        first = wait_for_another()
        self.api.kubectl("cordon", f"node{first[-1]}")
        second = wait_for_another(first)
        node, connection = f"node{second[-1]}", self.lab.connect(address)
        self.assertEqual(ask(connection)[0], second)
        self.addCleanup(self.lab.atmctl, "atm1", "server", "enable", node)
        # The node's list of connections applies after 20 s of silence. It must keep this one, and
        # end those that closed just before the crash in an earlier test.
        with self.assertRaises(CommandFailed) as drain:
            self.lab.atmctl("atm1", "server", "drain", node, "--all", "--wait", "--for=45s")
        left = self.lab.atmctl("atm1", "connections", "--server", f"k8s/nodes/{node}")
        self.assertRegex(str(drain.exception), f"timed out .*/{node} has 1 connection, ", left)
        third = wait_for_another(first, second)
        self.assertEqual(ask(connection)[0], second)
        self.api.kubectl("uncordon", f"node{first[-1]}")
        self.patch_node(f"node{third[-1]}", metadata={"labels": {EXCLUDE: "true"}})
        self.wait_for_pods(address, {first})

    def test_a_syn_that_no_pod_answered_before_a_crash_holds_up_no_drain(self):
        """The successor takes its record for an open connection, and conntrack never had it."""
        shop = self.create(local("shop"), [1, 2, 3])
        unused = service("unused")
        unused["metadata"]["labels"] = {"service.kubernetes.io/service-proxy-name": "none"}
        self.api.apply(unused, *slices(unused, [1, 2, 3]))
        address = self.wait_for_address("unused")
        lost = self.lab.active()
        node = f"node{int(lost[-1]) % 3 + 1}"
        server = f"k8s/tunnel-nodes/{node}"

        def has_connection():
            for _ in range(12):
                self.assertRaises(OSError, self.lab.connect, address, timeout=0.02)
            return self.lab.atmctl(lost, "connections", "--server", server).count(address)

        wait("a half-open connection", has_connection)
        with self.cut(lost):
            self.wait_for_pods(shop, ALL - {f"pod{lost[-1]}"})
        self.addCleanup(self.lab.atmctl, "atm1", "server", "enable", node)
        self.lab.atmctl("atm1", "server", "drain", node, "--all", "--wait", "--for=90s")

    def test_the_conditions_say_why_an_address_does_not_answer(self):
        wanted = local("shop")
        self.api.apply(wanted)
        self.wait_for_condition("shop", "NoEndpoints")
        active = self.lab.active()
        self.api.apply(*slices(wanted, [int(active[-1]) % 3 + 1]))
        self.wait_for_condition("shop", "Serving")

        # kube-proxy on the probing ATM still reaches the pod, but no client does.
        for host in self.lab.atms:
            self.lab.run(host, "nft", "table ip fault { chain in { type filter hook prerouting "
                         'priority -400; iifname "atm*" drop; }; }')
        try:
            self.wait_for_condition("shop", "Failing", "they end there")
            self.assertIn("they end there", self.api.kubectl("describe", "service", "shop"))
        finally:
            for host in self.lab.atms:
                self.lab.run(host, "nft", "delete table ip fault")
        self.wait_for_condition("shop", "Serving")

        self.lab.ip("gateway", "route add blackhole 10.1.0.0/30")
        try:
            self.wait_for_condition("shop", "AtmsUnreachable")
        finally:
            self.lab.ip("gateway", "route del blackhole 10.1.0.0/30")
        self.wait_for_condition("shop", "Serving")

    def test_a_probe_from_the_pods_own_node_hides_no_fault(self):
        """kube-proxy marks such a probe, and accepts it despite a FORWARD policy of DROP."""
        pod = int(self.lab.active()[-1]) % 3 + 1
        self.lab.run(f"atm{pod}", "nft", "table ip fault { chain pass { type filter hook forward "
                     "priority 0; ip saddr != 10.244.0.0/16 meta mark & 0x4000 == 0 drop; }; }")
        self.addCleanup(self.lab.run, f"atm{pod}", "nft", "delete table ip fault")
        wanted = local("shop")
        self.api.apply(wanted, *slices(wanted, [pod]))
        self.wait_for_condition("shop", "Failing", "they end there")
        for _ in range(12):
            time.sleep(1)
            self.assertRaises(CommandFailed, self.lab.atmctl, "atm1", "status", "--check")

    def test_the_ipvs_mode_is_refused(self):
        self.lab.ip("atm2", "link add kube-ipvs0 type bridge")
        try:
            # The node still serves the address that the previous test has just removed.
            wanted = local("shop", loadBalancerIP=ADDRESSES[7])
            self.api.apply(wanted, *slices(wanted, [2]))
            self.wait_for_event("shop", "Failing", "IPVS mode is not supported")
        finally:
            self.lab.ip("atm2", "link del kube-ipvs0")
        self.wait_for_condition("shop", "Serving")

    def test_services_from_metallb_keep_and_share_their_addresses(self):
        """metallb#271: Local Services could not share. kube-vip#600: one deletion ended both."""
        self.lab.stop(self.controller)
        sharing, shared = {"metallb.io/allow-shared-ip": "dns"}, ADDRESSES[5]
        tcp, udp = (local(f"dns-{it.lower()}", annotations=sharing, ports=[port(53, it)],
                          loadBalancerClass=None) for it in ("TCP", "UDP"))
        pinned = service("pinned", {"metallb.io/loadBalancerIPs": ADDRESSES[6]})
        self.api.apply(tcp, udp, pinned, *slices(tcp, [1]), *slices(udp, [2]), *slices(pinned))
        for name in "dns-tcp", "dns-udp":
            self.patch(f"{name}/status", status={"loadBalancer": {"ingress": [{"ip": shared}]}})
        self.restart_controller("--default-class")
        self.wait_for_pods(shared, {"pod1"}, 53)
        self.wait_for_pods(shared, {"pod2"}, 53, socket.SOCK_DGRAM)
        self.wait_for_pods(ADDRESSES[6], {"pod1", "pod2"})
        connection = self.lab.connect(shared, 53)
        self.api.kubectl("delete", "service", "dns-udp")
        self.assertEqual([ask(connection)[0], self.lab.ask(shared, 53)[0]], ["pod1"] * 2)

    def test_a_busy_tenant_holds_up_no_other(self):
        self.start_controller()
        self.api.apply(service("busy"))
        is_done = threading.Event()

        def keep_patching():
            for count in range(1 << 16):
                self.patch("busy", metadata={"annotations": {"atm.internal/x": str(count)}},
                           spec={"loadBalancerSourceRanges": [f"192.0.2.{count % 256}/32"]})
                if is_done.is_set():
                    return

        threads = [threading.Thread(target=keep_patching) for _ in range(2)]
        for thread in threads:
            thread.start()
            self.addCleanup(thread.join)
        try:
            times = [self.time_first_reply(service(f"shop{it}")) for it in range(3)]
            self.assertTrue(all(it.is_alive() for it in threads))
        finally:
            is_done.set()
        print("\nfirst reply beside a busy tenant:", *(f"{it:.2f}" for it in times), "s")

    def test_a_tenant_gets_no_reserved_address_and_only_its_share_of_the_ports(self):
        self.restart_controller(f"--reserve=mail={ADDRESSES[7]}", "--ports-per-namespace=10")
        self.api.apply(service("waiting", loadBalancerIP=ADDRESSES[7]),
                       service("large", ports=[port(it) for it in range(1, 100)],
                               allocateLoadBalancerNodePorts=False))
        self.wait_for_condition("waiting", "NoAddress", "reserved for another namespace")
        self.wait_for_condition("large", "LimitReached", "may have 10 ports")
        self.api.kubectl("create", "namespace", "mail")
        self.api.call("POST", SERVICES.replace("default", "mail"), service("smtp"))
        wait("the reserved address", lambda: self.hosts() == {"smtp.mail": [ADDRESSES[7]]})

    def test_the_address_of_a_node_is_not_given_out(self):
        """metallb#364 and #1397: a Service got it, and the node was cut off."""
        status = {"addresses": [{"type": "InternalIP", "address": ADDRESSES[0]}]}
        self.api.call("POST", "/api/v1/nodes", {"metadata": {"name": "extra"}, "status": status})
        self.addCleanup(self.api.call, "DELETE", "/api/v1/nodes/extra")
        self.wait_for_event("extra", "NodeUnusable", kind="/api/v1/nodes")
        self.api.apply(service("fixed", loadBalancerIP=ADDRESSES[0]))
        self.wait_for_condition("fixed", "NoAddress", "belongs to a node")
        self.assertEqual(self.create(service("shop")), ADDRESSES[1])


if __name__ == "__main__":
    unittest.main()
