"""The chart's admission policy for externalIPs. Run with `make test-kubernetes`.

It needs only etcd, kube-apiserver and helm, and none of the ATM programs.
"""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from kubernetes_case import SERVICES, port, service
from kubernetes_lab import CHART, GATEWAY, ControlPlane, wait
from lab import CommandFailed, Lab, run

ATMS = "10.1.0.1,10.1.0.2:7410,[fd00:10:1::1]:7410,fd00:10:1::2,atm.example.org"
REMEDY = "type LoadBalancer.*allowedExternalIPs"


class OneHost(Lab):
    """One network namespace that stands for all hosts of a lab."""

    def __init__(self):
        if os.geteuid() != 0:
            raise unittest.SkipTest("the acceptance tests need root")
        self.directory = tempfile.TemporaryDirectory(prefix="atm-")
        self.scratch, self._children = Path(self.directory.name), []
        host = {"namespace": self.scratch.name, "address": GATEWAY}
        self.hosts = {"gateway": host, "client": host}
        run("ip", "netns", "add", self.scratch.name)
        run("ip", "-n", self.scratch.name, "-batch", "-",
            input=f"link set lo up\naddress add {GATEWAY} dev lo")

    def start(self, host, *argv, **options):
        with self.inside(host):
            self._children.append(subprocess.Popen(argv, **options))
        return self._children[-1]

    def down(self):
        for child in self._children:
            child.kill()
            child.wait()
        run("ip", "netns", "delete", self.scratch.name)
        self.directory.cleanup()


def claim(*addresses, name="claim", **spec):
    spec = {"type": "ClusterIP", "loadBalancerClass": None, **spec}
    return service(name, externalIPs=addresses, **spec)


class ExternalIps(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.api = ControlPlane(cls.enterClassContext(OneHost()))
        cls.api.start_server()

    def install(self, *values):
        with self.api.lab.inside("client"):
            run("helm", "upgrade", "--install", "--reset-values", "atm-kubernetes", CHART,
                "--namespace=atm-system", "--create-namespace",
                f"--set=image=none,existingSecret=none,endpoints={{{ATMS}}}",
                *(f"--set={it}" for it in values), env=self.api.environment())

    def find_refusal(self, wanted):
        """Returns the API server's error for a new Service, or None if it is accepted."""
        try:
            self.api.call("POST", f"{SERVICES}?dryRun=All", wanted)
        except CommandFailed as error:
            return str(error)
        return None

    def wait_for_policy(self, refused=(), accepted=()):
        """Waits until the API server has loaded a policy that judges these addresses so."""
        wait(f"a policy that refuses {refused} and accepts {accepted}",
             lambda: all("externalIPs" in (self.find_refusal(claim(it)) or "") for it in refused)
             and not any(self.find_refusal(claim(it)) for it in accepted))

    def assert_refused(self, wanted, text=REMEDY):
        self.assertRegex(self.find_refusal(wanted) or "accepted", text, wanted["spec"])

    def test_no_address_is_allowed_by_default(self):
        """cybozu/neco-containers#474: the first draft of a webhook checked only ClusterIP."""
        # After an upgrade from 0.1.0 with --reuse-values, both values are absent.
        for values in (), ("restrictExternalIPs=null", "allowedExternalIPs=null"):
            self.install("restrictExternalIPs=false")
            self.wait_for_policy(accepted=["10.1.0.1"])
            self.install(*values)
            self.wait_for_policy(refused=["192.0.2.1"])
            for kind in "ClusterIP", "NodePort", "LoadBalancer":
                self.assertIsNone(self.find_refusal(claim(type=kind)))
                for address in "10.1.0.1", "10.1.0.128", "fd00:10:1::128":
                    self.assert_refused(claim(address, type=kind), f"{address}.*{REMEDY}")

    def test_only_the_listed_addresses_and_networks_are_allowed(self):
        """capsule#294: a single address broke the check. #295: only the first one was checked."""
        self.install("allowedExternalIPs={192.0.2.1,198.51.100.0/24,2001:DB8::1,2001:db8:1::/48}")
        allowed = "192.0.2.1", "198.51.100.255", "2001:db8:0::1", "2001:db8:1:2::3"
        self.wait_for_policy(refused=["192.0.2.2", "2001:db8::2"], accepted=allowed)
        self.assertIsNone(self.find_refusal(claim(*allowed)))
        self.assert_refused(claim("192.0.2.1", "10.1.0.128"), r"contain 10\.1\.0\.128\. ")

    def test_no_network_and_no_spelling_allows_the_address_of_an_atm(self):
        """kubernetes#127410: a node's address in externalIPs made that node unreachable."""
        self.install("allowedExternalIPs={0.0.0.0/0,::/0}")
        self.wait_for_policy(accepted=["10.1.0.10", "fd00:10:1::10"])
        for address in ("10.1.0.1", "10.1.0.2", "fd00:10:1::1", "FD00:10:1:0::02", "010.1.0.1",
                        "::ffff:10.1.0.1", "::ffff:a01:1"):
            self.assert_refused(claim(address))

    def test_an_existing_service_keeps_its_addresses_and_gains_none(self):
        self.install("restrictExternalIPs=false")
        old = claim("192.0.2.1", "192.0.2.2", name="old")
        old["metadata"]["finalizers"] = ["example.org/wait"]
        wait("the Service", lambda: self.api.call("POST", SERVICES, old))
        self.api.call("POST", SERVICES, claim(name="plain"))
        self.addCleanup(self.api.call, "DELETE", f"{SERVICES}/plain")
        self.install()
        self.wait_for_policy(refused=["192.0.2.1"])

        def patch(name, **spec):
            self.api.call("PATCH", f"{SERVICES}/{name}", {"spec": spec})

        patch("old", ports=[port(443)])
        patch("old", externalIPs=["192.0.2.2"])
        for name in "old", "plain":
            with self.assertRaisesRegex(CommandFailed, REMEDY):
                patch(name, externalIPs=["192.0.2.2", "192.0.2.1"])
        # The status subresource ignores a change of the spec.
        patch("plain/status", externalIPs=["10.1.0.1"])
        self.assertNotIn("externalIPs", self.api.get(f"{SERVICES}/plain")["spec"])
        self.api.call("DELETE", f"{SERVICES}/old")
        self.api.call("PATCH", f"{SERVICES}/old", {"metadata": {"finalizers": None}})
        self.assertRaisesRegex(CommandFailed, "404", self.api.get, f"{SERVICES}/old")

    def test_helm_refuses_a_wrong_value(self):
        for wrong in ("example.org", "10.1.0", "10.1.0.256", "10.01.0.1", "10.1.0.0/33",
                      "10.1.0.1-10.1.0.9", "fd00:1", "fd00::1::2", "1:2:3:4::5:6:7:8", "::/129"):
            with self.assertRaisesRegex(CommandFailed, f"{wrong}.* is no address or network"):
                self.install(f"allowedExternalIPs={{{wrong}}}")
        for wrong in "allowedExternalIPs=192.0.2.1", "restrictExternalIPs=no":
            self.assertRaisesRegex(CommandFailed, "schema", self.install, wrong)


if __name__ == "__main__":
    unittest.main()
