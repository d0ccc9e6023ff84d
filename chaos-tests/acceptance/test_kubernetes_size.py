"""atm-kubernetes with many Services: `make test-kubernetes ONLY=many ATM_SERVICES=2000`."""

import os
import re
import time
import unittest
from pathlib import Path

from kubernetes_case import SERVICES, SLICES, Case, service, slices
from kubernetes_lab import PATIENCE, Cluster
from lab import wait_for

COUNT = int(os.environ.get("ATM_SERVICES", 200))
NETWORK = "10.64.0.0/20"


class Size(Case):
    @classmethod
    def setUpClass(cls):
        def enlarge(conf):
            conf = re.sub("Addresses .*", f"Addresses {NETWORK} dev eth0", conf)
            return re.sub("NumServices .*", f"NumServices {COUNT + 10}", conf)

        cls.use(Cluster.with_three_machines("--proxy-mode=nftables", edit=enlarge))
        for host in "client", *cls.lab.atms:
            cls.lab.ip(host, f"route add {NETWORK} dev eth0")

    def tearDown(self):
        """The lab ends with this test."""

    def test_one_more_of_many_services(self):
        self.lab.stop(self.controller)
        for number in range(COUNT):
            wanted = service(f"s{number}")
            self.api.call("POST", SERVICES, wanted)
            self.api.call("POST", SLICES, slices(wanted, [number % 3 + 1])[0])
        self.restart_controller()
        start = time.monotonic()

        def count_addresses():
            time.sleep(5)
            items = self.api.get(SERVICES)["items"]
            count = sum("ingress" in it["status"]["loadBalancer"] for it in items)
            print(f"\r{count} of {COUNT} Services after {time.monotonic() - start:.0f} s", end="")
            return count

        wait_for("all addresses", lambda: count_addresses() == COUNT, PATIENCE + COUNT)
        for number in 0, COUNT - 1:
            self.wait_for_pods(self.addresses(f"s{number}")[0], {f"pod{number % 3 + 1}"})
        times = [self.time_first_reply(service(f"more{it}")) for it in range(5)]
        print("\nfirst reply of one more:", *(f"{it:.2f}" for it in times), "s")
        pid = self.controller.pid
        while children := Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
            pid = children[0]
        status = Path(f"/proc/{pid}/status").read_text()
        print(*(" ".join(it.split()) for it in re.findall("(?:Name|VmHWM|VmRSS):.*", status)))


if __name__ == "__main__":
    unittest.main()
