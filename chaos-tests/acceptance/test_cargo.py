"""Installs the last commit with `cargo install`, as install.md says, and runs a failover.

Run with `make acceptance ONLY=cargo`.
"""

import os
import re
import subprocess
import unittest

from lab import ROOT, TARGET, Lab, read_blocks, run, wait_for
from machines import FILE, Machine, at_once, fetch

PAIR = """
AtmPool pair
  AddAtm 10.1.0.1
  AddAtm 10.1.0.2
EndAtmPool
VirtualHost 10.1.0.80/24 ports=tcp:80
EndVirtualHost
"""


class Cargo(unittest.TestCase):
    def build(self, commands, directory):
        """Runs the page's commands, and returns an archive of all that they have made."""
        directory.mkdir()
        # Without one directory for all, cargo would compile the dependencies for each package.
        environment = os.environ | {"CARGO_TARGET_DIR": str(TARGET / "cargo-install")}
        subprocess.run(["sh", "-ec", commands.replace("URL", f"file://{ROOT}")],
                       cwd=directory, env=environment, check=True)
        archive = directory.with_suffix(".tar")
        run("tar", "-cf", archive, "--exclude=.git", "-C", directory, ".")
        return archive

    def test_a_pair_fails_over(self):
        lab = self.enterContext(Lab(None, "--no-daemons", "--gateway"))
        build, install = read_blocks("how-to/install.md", "With cargo")
        archive = self.build(build, lab.scratch / "build")
        first, second = hosts = [self.enterContext(Machine(lab, name, archive))
                                 for name in ("atm1", "atm2")]
        at_once(hosts, f"tar -xf {archive.name}\n{install}")
        for host in hosts:
            folder = lab.scratch / f"www-{host.name}"
            folder.mkdir()
            (folder / "index.html").write_text(host.name)
            lab.start(host.name, "python3", "-m", "http.server", "-d", folder, "80",
                      stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)

        first.path(FILE).write_text(PAIR)
        second.sh(re.search("atmctl join .*", first.sh("atmctl init"))[0])
        first.sh("atmctl wait ok")
        self.assertEqual(fetch(lab, "10.1.0.80"), "atm1")
        self.assertEqual(first.rights()[0], "atmd")

        lab.fault("cut", "atm1")
        first.cut_power()
        wait_for("the other host", lambda: fetch(lab, "10.1.0.80") == "atm2")


if __name__ == "__main__":
    unittest.main()
