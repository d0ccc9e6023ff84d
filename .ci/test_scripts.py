"""Tests the scripts of this directory, with stand-ins for test programs, make targets and Rust."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

HERE = Path(__file__).resolve().parent
DEADLINE_SECONDS = 60

# A Rust test that runs the shell script of its name.
TEST = """#[test] {ignore} fn {name}() {{
    let script = "echo {name} >>started; . scripts/{name}";
    assert!(std::process::Command::new("sh").args(["-c", script]).status().unwrap().success());
}}"""
# Hangs until the file `go` exists.
HANG = "echo $$ >pid; mv pid hanging; until [ -e go ]; do sleep 0.02; done"


class Scratch(unittest.TestCase):
    def setUp(self):
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        self.dir = Path(scratch.name).resolve()

    def write(self, name, text):
        path = self.dir / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)

    def start(self, script, *arguments, **variables):
        return subprocess.Popen(
            [sys.executable, HERE / script, "--results", "results", *arguments],
            cwd=self.dir, env=os.environ | variables, text=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )

    def finish(self, process, status):
        output, _ = process.communicate(timeout=DEADLINE_SECONDS)
        self.assertEqual(process.returncode, status, output)
        return output

    def wait_until(self, what, condition):
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not condition():
            self.assertLess(time.monotonic(), deadline, what)
            time.sleep(0.01)

    def interrupt_when_hanging(self, process):
        hanging = self.dir / "hanging"
        self.wait_until("a test hangs", hanging.exists)
        process.send_signal(signal.SIGTERM)
        output = self.finish(process, 130)
        self.assertFalse(Path("/proc", hanging.read_text().strip(), "cwd").exists())
        return output

    def take_started(self):
        started = self.dir / "started"
        names = started.read_text().split()
        started.write_text("")
        return names


class RunTests(Scratch):
    def write_tests(self, **scripts):
        self.write("Cargo.toml", '[package]\nname = "unit"\nedition = "2021"\n[workspace]\n')
        for name, script in scripts.items():
            self.write(f"scripts/{name}", script)
        slow = ["slow", "child_process"]
        tests = (TEST.format(name=it, ignore="#[ignore]" * (it in slow)) for it in scripts)
        self.write("src/lib.rs", f"mod tests {{ {''.join(tests)} }}")
        # The settings of nextest name these programs.
        self.write("tests/e2e.rs", "")
        self.write("tests/week.rs", "")

    def run_tests(self, *arguments, ci=""):
        variables = {"CARGO_TARGET_DIR": "target", "CI": ci}
        return self.start("run-tests", "--cargo=--lib", *arguments, **variables)

    def test_in_ci_a_skip_for_lack_of_bpf_or_namespaces_fails_the_run(self):
        reasons = {
            "no_bpf": "no BPF: this kernel has no bpf(2)",
            "no_lab": "no namespaces: not root",
            "no_ipip": "this kernel has no ipip devices: make test-guest",
        }
        self.write_tests(**{name: f"echo 'skipped: {it}' >&2" for name, it in reasons.items()})
        for runner in [], ["--cargo-test"]:
            for name in "no_bpf", "no_lab":
                output = self.finish(self.run_tests(*runner, name, ci="true"), 1)
                self.assertIn(f"but tests were skipped: {reasons[name]}", output)
            self.finish(self.run_tests(*runner, "no_ipip", ci="true"), 0)
            self.assertIn("3 skipped", self.finish(self.run_tests(*runner), 0))

    def test_both_runners_count_passes_failures_and_skips(self):
        lacking = "echo 'skipped: no namespaces' >&2"
        self.write_tests(good="", bad="echo clue; false", lacking=lacking, slow="", child_process="")
        for runner in [], ["--cargo-test"]:
            output = self.finish(self.run_tests(*runner), 1)
            self.assertIn("1 skipped here: no namespaces", output)
            self.assertTrue(output.endswith("total: 2 passed, 1 failed, 1 skipped\n"), output)
            self.assertIn("clue", Path(re.search("output: (.*)", output)[1]).read_text())
            self.assertCountEqual(self.take_started(), ["good", "bad", "lacking"])
            self.finish(self.run_tests(*runner, "--ignored"), 0)
            self.assertEqual(self.take_started(), ["slow"])
            self.assertIn("no test matches typo", self.finish(self.run_tests(*runner, "typo"), 1))

    def test_the_end_of_the_output_says_why_a_test_failed(self):
        self.write_tests(good="", bad="false")
        for runner in [], ["--cargo-test"]:
            end = self.finish(self.run_tests(*runner), 1).splitlines()[-3]
            self.assertRegex(end, r"^panic: tests::bad at src/lib.rs:\d+:\d+: assertion failed")

    def test_a_failed_build_fails_the_run(self):
        self.write_tests(fn="")
        self.assertIn("could not compile", self.finish(self.run_tests(), 1))

    @unittest.skipUnless(shutil.which("cargo-nextest"), "cargo test cannot resume")
    def test_a_resumed_run_repeats_only_what_has_not_passed(self):
        self.write_tests(a="sleep 1; echo 'skipped: no root'", b="sleep 1; [ -e go ]", c=HANG, d="")
        self.interrupt_when_hanging(self.run_tests("--resume", "--jobs", "1"))
        self.assertEqual(self.take_started(), ["a", "b", "c"])
        self.write("go", "")
        output = self.finish(self.run_tests("--resume", "--jobs", "1"), 0)
        self.assertEqual(self.take_started(), ["b", "c", "d"])
        self.assertIn("total: 4 passed, 0 failed, 1 skipped", output)


class RunFull(Scratch):
    def setUp(self):
        super().setUp()
        subprocess.run(["git", "init", "--quiet", self.dir], check=True)
        self.write(".gitignore", "results\nstarted\npid\nhanging\ngo\n")
        recipes = {
            "good": "echo 'total: 3 passed'; [ $(RESUME) = yes ]",
            "bad": "[ -e go ] || { echo clue; exit 1; }",
            "hangs": HANG.replace("$", "$$"),
            "whole": "[ -z '$(MATRIX)$(ATM_PROGRAMS)' ]",
            "edits": "echo more >>source",
        }
        rules = (f"{name}:\n\t@echo $@ >>started; {recipe}\n" for name, recipe in recipes.items())
        self.write("Makefile", "".join(rules))

    def read_results(self, output):
        parts = json.loads(Path(re.search("as JSON: (.*)", output)[1]).read_text())["parts"]
        return {part["name"]: part["result"] for part in parts}

    def test_a_second_run_continues_the_first(self):
        parts = ["bad", "good", "hangs"]
        output = self.interrupt_when_hanging(self.start("run-full", *parts))
        self.assertEqual(self.take_started(), parts)
        expected = {"bad": "failed", "good": "passed", "hangs": "unfinished"}
        self.assertEqual(self.read_results(output), expected)
        log = Path(re.search(r"bad +failed +\d+:\d\d  (.*)", output)[1])
        self.write("go", "")
        output = self.finish(self.start("run-full", *parts), 0)
        self.assertEqual(self.take_started(), ["bad", "hangs"])
        self.assertRegex(output, r"good +passed +\d+:\d\d  3 passed")
        self.assertRegex(output, r"all +3 of 3")
        self.assertIn("clue", log.read_text())

    def test_an_interrupt_just_before_a_part_keeps_it_from_starting(self):
        self.write("bin/git", f"#!/bin/sh\n[ ! -e results ] || {{ {HANG}; }}; echo tree")
        process = self.start("run-full", "good", PATH=f"{self.dir}/bin:{os.environ['PATH']}")
        self.wait_until("git hangs", (self.dir / "hanging").exists)
        process.send_signal(signal.SIGTERM)
        self.write("go", "")
        self.finish(process, 130)
        self.assertFalse((self.dir / "started").exists())

    def test_a_failed_part_fails_the_run(self):
        self.finish(self.start("run-full", "bad", "good"), 1)

    def test_the_environment_cannot_turn_a_part_into_a_pass(self):
        self.finish(self.start("run-full", "bad", MAKEFLAGS="i"), 1)
        self.finish(self.start("run-full", "whole", MATRIX="--shape pair", ATM_PROGRAMS="/old"), 0)

    def test_concurrent_runs_share_their_parts_and_results(self):
        first = self.start("run-full", "hangs", "good")
        self.addCleanup(first.terminate)
        self.wait_until("a part hangs", (self.dir / "hanging").exists)
        output = self.finish(self.start("run-full", "hangs", "good"), 1)
        self.assertIn("hangs: left to another run", output)
        self.write("go", "")
        self.assertRegex(self.finish(first, 0), r"all +2 of 2")
        self.assertEqual(self.take_started(), ["hangs", "good"])

    def test_a_part_can_be_a_target_with_only(self):
        self.write("Makefile", "suite:\n\t@echo total: $(ONLY)\n")
        self.assertRegex(self.finish(self.start("run-full", "suite:two"), 0), r"passed .* two\n")

    def test_a_pass_counts_for_one_tree_only(self):
        for source, expected in [("1", ["good"]), ("1", []), ("2", ["good"]), ("1", [])]:
            self.write("source", source)
            self.finish(self.start("run-full", "good"), 0)
            self.assertEqual(self.take_started(), expected)

    def test_a_pass_is_forgotten_if_the_tree_changed_meanwhile(self):
        for _ in range(2):
            self.write("source", "")
            output = self.finish(self.start("run-full", "edits", "good"), 0)
            self.assertIn("the tree had changed", output)
            self.assertEqual(self.take_started(), ["edits", "good"])


class LintScripts(Scratch):
    """Runs the real linters on a repository that has no history."""

    # Each fault is found by one tool alone: its name, an extension, a shebang and the fault.
    LINT_FAULTS = [
        ("ruff", ".py", "#!/usr/bin/env python3", "import os"),
        ("shellcheck", ".sh", "#!/bin/sh -e", "rm $1"),
        ("eslint", ".js", "#!/usr/bin/env node", "debugger;"),
    ]
    TYPE_FAULTS = [
        ("mypy", ".py", "#!/usr/bin/python3", "count: int = 'one'"),
        ("tsc", ".js", "#!/usr/bin/node", "Math.abs('one');"),
    ]

    def setUp(self):
        super().setUp()
        subprocess.run(["git", "init", "--quiet", self.dir], check=True)
        self.write(".ci/lint/older.txt", "")

    def lint(self, status, **variables):
        process = subprocess.Popen(
            [sys.executable, HERE / "lint-scripts"], cwd=self.dir, env=os.environ | variables,
            text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )
        # There is no deadline, because the first run installs the linters.
        output, _ = process.communicate()
        self.assertEqual(process.returncode, status, output)
        return output

    def write_faults(self, directory, faults):
        """Writes each fault with an extension and without, and returns the names."""
        files = {}
        for tool, extension, shebang, fault in faults:
            files[f"{directory}/{tool}_named{extension}"] = f"{shebang}\n" * (extension == ".sh")
            files[f"{directory}/{tool}_named{extension}"] += f"{fault}\n"
            files[f"{directory}/{tool}_bare"] = f"{shebang}\n{fault}\n"
        for name, text in files.items():
            self.write(name, text)
        return list(files)

    def test_each_tool_objects_to_a_new_file_with_or_without_an_extension(self):
        names = self.write_faults("tools", self.LINT_FAULTS + self.TYPE_FAULTS)
        subprocess.run(["git", "add", *names[::2]], cwd=self.dir, check=True)
        output = self.lint(1)
        self.assertIn("failed: ruff shellcheck eslint mypy tsc\n", output)
        for name in names:
            self.assertIn(name, output)

    def test_tests_are_linted_but_their_types_are_not_checked(self):
        for directory in "cli/tests", "chaos-tests/acceptance":
            self.write_faults(directory, self.TYPE_FAULTS)
        self.assertIn("8 scripts passed", self.lint(0))
        self.write_faults("cli/tests", self.LINT_FAULTS)
        self.assertIn("failed: ruff shellcheck eslint\n", self.lint(1))

    def test_older_files_are_left_out_even_if_new_ones_import_them(self):
        older = self.write_faults("tools", self.LINT_FAULTS + self.TYPE_FAULTS)
        self.write(".ci/lint/older.txt", "\n".join(older))
        self.write("tools/new.py", "import mypy_named\n\nprint(mypy_named.count)\n")
        self.write("tools/new.js", 'import "./tsc_named.js";\nconsole.log(process.argv);\n')
        self.assertIn("2 scripts passed, 10 older ones left out", self.lint(0))

    def test_scripts_of_the_same_name_are_checked_apart(self):
        self.write("a/run", "#!/usr/bin/python3\ncount: int = 123\n")
        self.write("b/run", "#!/usr/bin/python3\ncount: int = 456\n")
        self.lint(0)
        self.write("b/run", "#!/usr/bin/python3\ncount: int = 4.6\n")
        self.assertIn("b/run:2: error", self.lint(1))

    def test_the_console_has_the_globals_of_a_browser_only(self):
        self.write("node/src/api/http/page/new.js", "document.title = String(process.pid);\n")
        output = self.lint(1)
        self.assertIn("'process' is not defined", output)
        self.assertNotIn("'document'", output)

    def test_a_deleted_file_cannot_stay_on_the_list(self):
        self.write(".ci/lint/older.txt", "gone.py\n")
        self.assertIn("delete from .ci/lint/older.txt: gone.py", self.lint(1))

    def test_a_failure_of_git_is_not_an_empty_list(self):
        self.assertIn("ls-files", self.lint(1, GIT_DIR="missing"))


class NeedRust(Scratch):
    def need_rust(self, version):
        for program in ["cargo", "rustc", "rustup"]:
            self.write(program, f"#!/bin/sh\necho {program} {version}\n")
        env = {"PATH": f"{self.dir}:{os.environ['PATH']}"}
        return subprocess.run([HERE / "need-rust"], env=env, capture_output=True, text=True)

    def test_versions_are_compared_as_numbers(self):
        self.assertEqual(self.need_rust("1.1000.0").returncode, 0)
        old = self.need_rust("1.63.0")
        self.assertEqual(old.returncode, 69)
        self.assertRegex(old.stderr, r"has 1.63.0. Run:\n    rustup toolchain install 1\.\d+ ")


class Install(Scratch):
    def install(self, user, *needs):
        """Runs on a machine that has a program named busybox, and only the package kmod."""
        for program, line in {
            "busybox": "",
            "dpkg-query": 'case "$*" in *kmod) echo installed ;; *) echo not-installed ;; esac',
            "apt-get": 'echo "apt-get $*" >&2',
            "id": f"echo {user}",
        }.items():
            self.write(program, f"#!/bin/sh\n{line}\n")
        env = {"PATH": f"{self.dir}:{os.environ['PATH']}"}
        return subprocess.check_output(
            [HERE / "install", *needs], env=env, stderr=subprocess.STDOUT, text=True
        )

    def test_a_program_of_the_same_name_does_not_replace_a_package(self):
        self.assertRegex(self.install(0, "guest"), r"apt-get install .* busybox-static python3 ")
        self.assertEqual(self.install(0, "kmod"), "")

    def test_without_root_it_only_names_the_packages(self):
        said = "left out: jq (as root: apt-get install jq)\n"
        self.assertEqual(self.install(1000, "jq", "kmod"), said)


if __name__ == "__main__":
    unittest.main()
