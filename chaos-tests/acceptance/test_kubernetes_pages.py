"""The how-to pages about Kubernetes. Run with `make test-kubernetes`."""

import contextlib
import glob
import os
import re
import shutil
import subprocess
import time
import unittest

from kubernetes_lab import CLIENT, CONTROLLER, PAGE, PATIENCE, Cluster, ControlPlane, wait
from lab import ROOT, CommandFailed, Lab, read_blocks, run
from machines import Machine, at_once, fetch

IMAGE = "registry.example.org/atm-kubernetes:0.2.0"
BUSYBOX = "lab.invalid/busybox:1"

# It prints the address that each connection comes from.
POD = {
    "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "shop", "labels": {"app": "shop"}},
    "spec": {"containers": [{"name": "shop", "image": BUSYBOX, "command": [
        "/busybox", "sh", "-ec", "/busybox mkdir -p /www/cgi-bin; cd /www; "
        "printf '#!/busybox sh\\necho; echo $REMOTE_ADDR\\n' >cgi-bin/index.cgi; "
        "/busybox chmod +x cgi-bin/index.cgi; exec /busybox httpd -f -p 0.0.0.0:8080"]}]},
}


class RealPods(unittest.TestCase):
    """Three machines with systemd and a real kubelet. The page begins once Kubernetes runs."""

    def test_the_page_leads_to_a_reply_from_a_pod(self):
        self.addCleanup(remove_control_groups)
        lab = self.enterContext(Cluster({1: "atm1", 2: "atm2", 3: "atm3"}, None))
        first, *others = machines = [self.enterContext(Machine(lab, name)) for name in lab.atms]
        self.start_kubernetes(lab, first)

        install, conf, init, join, *_ = read_blocks(PAGE, "Start the ATMs")
        at_once(machines, install)
        first.path("/root/k8s.conf").write_text(conf)
        token = re.search(r"ATM1-atm-\S+", first.sh(init))[0]
        for machine in others:
            machine.sh(join.replace("ATM1-atm-...", token))
        commands = read_blocks(PAGE, "Start the controller")[-1]
        self.assertLessEqual(len(commands.replace("\\\n", "").splitlines()), 3)
        first.sh(commands)
        manifest, commands, *_ = read_blocks(PAGE, "Create a Service")
        first.path("/root/shop.yaml").write_text(manifest)
        self.assertIn("10.1.0.128", first.sh(commands))
        self.assertEqual(fetch(lab, "http://10.1.0.128/").strip(), CLIENT)
        wait("no problem", lambda: first.sh("atmctl status --check"))
        upgrade = "helm upgrade atm-kubernetes /usr/share/atm/helm -n atm-system --reuse-values"
        for mistake, message in ("key=k8s.key", "--set-file"), ("endpoints={10.1.0.9}", "ready"):
            with self.assertRaisesRegex(CommandFailed, message):
                first.sh(f"{upgrade} --wait --timeout=10s --set '{mistake}'")
        first.sh(read_blocks(PAGE, "Remove the controller")[0])
        self.assertEqual(first.status()["virtual_hosts"], [])

    def start_kubernetes(self, lab, first):
        """Starts a cluster like kubeadm's without its taints, with a web server on one node."""
        api = lab.kubernetes
        self.save_images(api.dir)
        options = "--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"
        api.start("gateway", "kube-scheduler", *options)
        api.start("gateway", "kube-controller-manager", *options, "--root-ca-file=ca.crt",
                  "--controllers=deployment,replicaset,endpointslice,serviceaccount,"
                  "root-ca-cert-publisher")
        for number in lab.nodes:
            lab.route_pods(number)
            self.start_kubelet(lab, number)
            wait("the node", lambda: api.get(f"/api/v1/nodes/node{number}")["status"]["addresses"])
            lab.start_proxy(number)
        api.kubectl("label", "nodes", "--all", "node-role.kubernetes.io/control-plane=",
                    "node.kubernetes.io/exclude-from-external-load-balancers=")
        wait("the pod's creation", lambda: api.apply(POD) or True)
        for program in "kubectl", "helm":
            shutil.copy(shutil.which(program), first.path("/usr/bin"))
        first.path("/root/.kube").mkdir()
        shutil.copy(api.kubeconfig, first.path("/root/.kube/config"))

    def save_images(self, into):
        # The images stay out of the machine's own storage.
        (into / "storage.conf").write_text(
            f'[storage]\ndriver = "vfs"\ngraphroot = "{into}/images"\nrunroot = "{into}/run"\n')
        options = {"env": {**os.environ, "CONTAINERS_STORAGE_CONF": f"{into}/storage.conf"},
                   "timeout": 2 * PATIENCE}
        run(ROOT / "packaging/kubernetes/build-image", CONTROLLER, IMAGE, **options)
        (into / "busybox").mkdir()
        shutil.copy("/bin/busybox", into / "busybox")
        (into / "busybox/Containerfile").write_text(
            'FROM scratch\nCOPY busybox /\nENTRYPOINT ["/busybox", "sleep", "3600"]\n')
        run("podman", "build", "--tag", BUSYBOX, into / "busybox", **options)
        for name, image in ("controller", IMAGE), ("busybox", BUSYBOX):
            run("podman", "save", "--output", into / f"{name}.tar", image, **options)

    def start_kubelet(self, lab, number):
        # `lab exec` would hide the control groups.
        api, host = lab.kubernetes, lab.nodes[number]
        with open(api.dir / f"kubelet-{host}.log", "w") as log, lab.inside(host):
            kubelet = subprocess.Popen(
                ["unshare", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child",
                 ROOT / "chaos-tests/acceptance/kubelet.sh", f"node{number}", lab.address(host),
                 f"10.244.{number}.0/24"],
                cwd=api.dir, env=api.environment(), stdout=log, stderr=log, start_new_session=True)
        self.addCleanup(lab.stop, kubelet)


def remove_control_groups():
    """Removes the empty groups that containerd has left. One with a process cannot be removed."""
    time.sleep(1)
    for parent in glob.glob("/sys/fs/cgroup/*/k8s.io") + glob.glob("/sys/fs/cgroup/k8s.io"):
        for group, _, _ in os.walk(parent, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(group)


class ApiServers(unittest.TestCase):
    """Real API servers on two of the three hosts, as while a cluster is being set up."""

    def check(self, heading):
        conf, *_ = read_blocks("how-to/kubernetes-api-server.md", heading)
        steady = conf.replace("EndAtmPool", "HeartBeatDelay 1\nMaxLostHeartbeats 3\nEndAtmPool")
        lab = self.enterContext(Lab(steady, "--gateway"))
        api = ControlPlane(lab, "10.1.0.80")

        def wait_for_replies(host):
            ask = "get", "--raw=/readyz", "--request-timeout=10s"
            wait(f"replies on {host}", lambda: all(api.kubectl(*ask, host=host) for _ in range(6)))

        # kubeadm uses the address on the first host, and on each one that joins.
        api.start_server("atm1")
        for host in "atm1", "atm2", "client":
            wait_for_replies(host)
        api.start_server("atm2")
        api.stop_server("atm1")
        for host in "atm1", "atm2", "client":
            wait_for_replies(host)

    def test_a_floating_address(self):
        self.check("A floating address")

    def test_a_balanced_address(self):
        self.check("A balanced address")


if __name__ == "__main__":
    unittest.main()
