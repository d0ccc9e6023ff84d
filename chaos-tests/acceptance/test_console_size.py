"""The console with 25 and with 1,000 servers. It prints the size and the render time of each view.

The dashboards of Traefik (traefik/traefik#2693) and Linkerd (linkerd/linkerd#572) became unusable
with a few hundred services, because they drew all of them.
"""

import re
import statistics
import unittest

from browser import Browser
from lab import Lab, wait_for

ELEMENTS_MAX = 3000
SCREEN_HEIGHT = 850

# Draws the page ten times, and returns the milliseconds of each, with the browser's layout.
TIME_RENDERS = """
const [done, times] = [arguments[0], []];
const observer = new PerformanceObserver((list) => {
  const began = performance.now();
  document.body.getBoundingClientRect();
  times.push(list.getEntries()[0].duration + performance.now() - began);
  if (times.length < 10) return dispatchEvent(new Event("redraw"));
  observer.disconnect();
  done(times);
});
observer.observe({ type: "measure" });
"""


def configuration(servers, vips, shared=0):
    """Nothing listens on serv1 and serv2. The first `shared` VIPs have all other servers."""
    apps = range(servers - 2)
    lines = ["Services", "Service app tcp:8080 none", "Service smtp tcp:25 connect", "EndServices",
             "Servers", "Server serv1 10.1.0.11 tunnel", "Server serv2 10.1.0.12 tunnel",
             *(f"Server app{n} 10.1.{100 + n // 200}.{1 + n % 200} tunnel noping" for n in apps),
             "EndServers", "AtmPool ATMs", "AddAtm atm1", "AddAtm atm2", "AddAtm atm3",
             "HeartBeatDelay 2", "MaxLostHeartbeats 5", "EndAtmPool",
             "ServerPool Mail", "AddServer serv1 smtp/1", "AddServer serv2 smtp/1", "EndServerPool"]
    for vip in range(vips):
        members = apps if vip < shared else apps[vip::vips]
        lines += [f"ServerPool Pool{vip}", *(f"AddServer app{n} app/1" for n in members),
                  "EndServerPool", f"VirtualHost shop{vip}.example.org",
                  f"Address 10.1.{vip // 64}.{100 + vip % 64}", "AddAtmPool ATMs",
                  f"AddServerPool Pool{vip}", "AddServerPool Mail" * (vip == vips - 1),
                  "EndVirtualHost"]
    return "\n".join(lines) + "\n"


class Size(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        # The lab builds a host for each server of the first version only.
        first = configuration(3, 1).replace("10.1.100.1", "10.1.0.13")
        cls.lab = lab = cls.enterClassContext(Lab(first))
        lab.active()
        cls.enterClassContext(lab.inside("client"))
        cls.page = page = cls.enterClassContext(Browser(lab.scratch / "browser"))
        page.emulate(height=SCREEN_HEIGHT)
        page.get(wait_for("a link", lambda: lab.atmctl("atm1", "console")).strip())

    def tearDown(self):
        self.assertEqual(self.page.script_errors(), [])

    def grow(self, servers, vips, shared=0):
        self.lab.run("atm1", "atmctl", "--timeout", "60", "config", "apply", "-",
                     input=configuration(servers, vips, shared))
        self.lab.atmctl("atm1", "--timeout", "60", "server", "drain", "app7")
        self.page.click("nav", "Overview")
        self.page.expect("#summary", rf"(?s)is active.*{servers - 2:,} of {servers:,}")

    def measure(self, servers):
        page = self.page
        for view, selector in [("Servers", "#server-app7"), ("Services", "#tree .member"),
                               ("Overview", "#verdicts svg")]:
            page.click("nav", view)
            wait_for(selector, lambda: page.texts(selector))
            times = page.execute_async_script(TIME_RENDERS)
            elements = page.execute_script("return document.querySelectorAll('*').length")
            page.photograph(f"{view.lower()}-of-{servers}")
            print(f"{servers} servers, {view}: {elements} elements in the page, render "
                  f"{statistics.median(times):.0f} ms ({min(times):.0f} to {max(times):.0f})")
            self.assertLess(elements, ELEMENTS_MAX)
        for selector in ("#summary", "#atm-atm3", "#connections svg", "#verdicts svg"):
            box = page.find(selector).rect
            self.assertLess(box["y"] + box["height"], SCREEN_HEIGHT, selector)

    def test_a_25_servers(self):
        self.grow(25, 2)
        self.measure(25)

    def test_b_1000_servers_behind_256_vips(self):
        self.grow(1000, 256)
        self.measure(1000)
        page = self.page
        page.expect("#servers-bad", r"(?s)2 servers.*serv1, serv2")
        page.click("#servers-bad", "2 servers")
        page.expect("#server-list", r"(?s)^\s*serv1.*serv2.*app7\s+draining.*25 of 1,000")
        page.click("#server-list", "Show more")
        page.expect("#server-list", "50 of 1,000")
        page.click("nav", "Services")
        page.expect("#tree tbody:first-of-type", "(?s)shop255.*no-server")
        page.find("#services-search").send_keys("app997")
        page.expect("#tree", "(?s)shop229.*app997")
        self.assertEqual(len(page.texts("#tree .vip, #tree .member")), 2)

    def test_c_more_members_than_a_status_lists(self):
        self.grow(1000, 12, shared=12)
        page = self.page
        page.click("nav", "Services")
        page.find("#services-search").send_keys("shop10.")
        page.expect("#tree", r"(?s)app7\b.*draining.*10 of 998 servers")
        page.get(re.sub(r"q=.*", "q=app997", page.current_url))
        wait_for("all of its VIPs", lambda: len(page.texts("#tree .vip")) == 12)


if __name__ == "__main__":
    unittest.main()
