"""Installs what the tests need, builds them, and runs them with cargo-nextest.

Without a name: the unit tests, the conformance suites and most other suites that mount a volume. Tests that need root
or /dev/fuse are skipped without them. The last line is "N passed, N failed, N skipped".

A NAME is a file in the `tests` folder of a package without `.rs` (kill, crash, operations, ...), or one of:
  unit         the tests of all product crates, and the examples in their documentation
  doc          only the examples in the documentation
  extended     the suites that a run without names leaves out, including the simulations
  simulations  the randomised simulations, at their normal length
  mutants      checks that the simulations detect deliberately wrong code
  baseline     one cluster of commit f1ef123 and the current code; its examples against the current crates
  lint         rustfmt, clippy, shellcheck, ruff, and the tests of this runner
  links        links in the documentation
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import lint
import tools
from results import FAILED, MERGED_PROGRAMS, PASSED, SKIPPED, Result, print_summary, read_junit, suite_and_test

GROUPS = ["unit", "doc", "extended", "simulations", "mutants", "baseline", "lint", "links"]
SUITES_PACKAGE = "lunfs-tests"
MUTANT_SUFFIX = "-with-mistakes"
SIMULATIONS = """check_fsck cluster_models cluster_sim crash damaged lock_simulation node_simulation
    reference_model""".split()
# Left to the group `extended`, to keep a run without names short: all test files of these packages, and these suites.
EXTENDED_PACKAGES = ["cluster", "dlm", "fs-core", "lunfs-sim", "node"]
EXTENDED_SUITES = """adopting big_directory big_files demo file_ranges five_nodes format_golden kernel_volumes
    monitoring mount_smoke packages program_failures removed_elsewhere repair sixteen_nodes trim vhdx_qemu""".split()
FULL = {
    "LUNFS_FULL": 1,
    "LUNFS_CHECKED": 10_000,
    "LUNFS_CLUSTER_SEEDS": 100_000,
    "LUNFS_CRASH_IMAGES": 500_000,
    "LUNFS_DAMAGED": 20_000,
    "LUNFS_DEVICE_ERRORS": 200,
    "LUNFS_LOCK_SEEDS": 100_000,
    "LUNFS_MODEL_SEQUENCES": 100_000,
    "LUNFS_REPAIRED": 2_000,
    "LUNFS_SHORT_IMAGES": 100_000,
    "LUNFS_SIM_SECONDS": 1200,
}


@dataclass(frozen=True)
class Suite:
    """A test target of cargo."""

    package: str
    name: str
    # The program of its package of which it is also a module.
    merged: str | None

    def is_extended(self):
        return self.package in EXTENDED_PACKAGES or self.name in EXTENDED_SUITES

    def selector(self, use_merged):
        """Returns the program to build, and the nextest filter that selects this suite in it."""
        if use_merged and self.merged:
            return self.merged, f"(binary_id(={self.package}::{self.merged}) & test(/^{self.name}::/))"
        return self.name, f"binary_id(={self.package}::{self.name})"


def find_suites(metadata):
    for package in metadata["packages"]:
        targets = {target["name"]: target for target in package["targets"] if target["kind"] == ["test"]}
        program = next((name for name in MERGED_PROGRAMS if name in targets), None)
        modules = Path(targets.pop(program)["src_path"]).read_text() if program else ""
        for name in targets:
            yield Suite(package["name"], name, program if f"\nmod {name};" in modules else None)


def ignored_tests(listing):
    """Yields a result, with the reason of its `#[ignore]`, for each test that nextest leaves out for that attribute."""
    for binary_id, binary in listing["rust-suites"].items():
        for name, case in binary["testcases"].items():
            if case["ignored"] and case["filter-match"]["status"] == "matches":
                output = subprocess.check_output([binary["binary-path"], "--exact", name], text=True)
                reason = re.search(r"\.\.\. ignored, (.+)", output)
                yield Result(*suite_and_test(binary_id, name), SKIPPED, detail=reason[1] if reason else "ignored")


class Run:
    def __init__(self, target, full):
        self.target, self.full = target, full
        self.tools = target / "tools"
        self.results = []
        self.missing = []

    def step(self, name, command, env=None):
        """Runs a command that counts as one test."""
        print(f"\n=== {name}")
        started = time.monotonic()
        try:
            status = subprocess.call(command, env=env)
            detail = f"exit status {status}; the output is above" if status else ""
        except OSError as error:
            detail = str(error)
        self.results.append(Result(name, name, FAILED if detail else PASSED, time.monotonic() - started, detail))
        return not detail

    def lint(self):
        self.step("rustfmt", ["cargo", "fmt", "--all", "--check"])
        clippy = ["cargo", "clippy", "--quiet", "--profile", "quick", "--workspace", "--all-targets", "--keep-going"]
        self.step("clippy", [*clippy, "--", "-D", "warnings"])
        shell, python = lint.scripts()
        if tools.install_packages({"shellcheck": "shellcheck"}):
            self.results.append(Result("shellcheck", "shellcheck", SKIPPED, detail="shellcheck is not installed"))
        else:
            self.step("shellcheck", ["shellcheck", "--external-sources", *shell])
        ruff = tools.install_ruff(self.tools)
        self.step("ruff", [ruff, "check", "--no-cache", "--config", ".config/ruff.toml", *python])
        self.step("runner", [sys.executable, "-B", "tests/runner/results_test.py"])

    def build_environment(self, profile):
        env = dict(os.environ)
        if profile == "quick":
            env["RUSTC_WORKSPACE_WRAPPER"] = str(Path("tests/runner/rustc").resolve())
        return env

    def doc(self):
        command = ["cargo", "test", "--quiet", "--profile", "quick", "--workspace", "--doc"]
        self.step("doc", [*command, "--exclude", f"*{MUTANT_SUFFIX}"], self.build_environment("quick"))

    def nextest(self, title, suites, *, libraries=False, merged=True, only=None, profile="quick"):
        """Builds and runs suites. `libraries` adds the tests in `src`; `only` is a filter for one ignored test."""
        env = self.build_environment(profile)
        # Selecting fewer packages would change the features of shared dependencies, and cargo would rebuild those.
        packages = ["--workspace"]
        for name, value in (FULL if self.full else {}).items():
            env.setdefault(name, str(value))
        if not any(suite.package.endswith(MUTANT_SUFFIX) for suite in suites):
            packages += ["--exclude", f"*{MUTANT_SUFFIX}"]
        programs, filters = zip(*(suite.selector(merged) for suite in suites))
        targets = [word for program in sorted(set(programs)) for word in ("--test", program)]
        mounting = {suite.name for suite in suites if suite.package == SUITES_PACKAGE}

        # nextest does not build the binary under test, which belongs to another package than the suites.
        binary = ["--bin", "lunfs"] if mounting else []
        if not self.step(f"build {title}", ["cargo", "build", "--profile", profile, *packages, *targets, *binary], env):
            return
        env.setdefault("LUNFS_BIN", str(self.target / profile / "lunfs"))
        if libraries:
            targets += ["--lib", "--bin", "lunfs"]
            filters += ("kind(lib)", "kind(bin)")
            build = ["cargo", "test", "--no-run", "--quiet", "--profile", profile, *packages, *targets]
            if not self.step("build unit tests", build, env):
                return

        installation = None
        crates = tools.absent(
            crate for suite, crate in (("programs", "fsx"), ("pjdfstest", "pjdfstest")) if suite in mounting
        )
        if crates and can_mount():
            installation = tools.start_crate_installation(crates, self.tools)
            env["LUNFS_INSTALL_LOCK"] = str(self.tools / "lock")

        print(f"\n=== {title}")
        selection = ["--cargo-profile", profile, "--cargo-quiet", *packages, *targets, "-E", only or "|".join(filters)]
        self.execute(title, selection, env, run_ignored=self.full or bool(only))
        if installation:
            installation.wait()

    def execute(self, title, selection, env, run_ignored):
        env["LUNFS_REPORTS_SKIPS"] = "1"
        if shutil.which("unshare") and subprocess.call(["unshare", "--mount", "true"], stderr=subprocess.DEVNULL) == 0:
            host = re.search(r"^host: (.+)", subprocess.check_output(["rustc", "-vV"], text=True), re.MULTILINE)[1]
            env[f"CARGO_TARGET_{host.upper().replace('-', '_')}_RUNNER"] = str(Path("tests/runner/isolate").resolve())
        profile = "full" if self.full else "default"
        junit = Path("target/nextest", profile, "junit.xml")
        junit.unlink(missing_ok=True)
        # Many tests wait for leases and timeouts, so more of them run than there are CPUs.
        lanes = "1" if self.full else os.environ.get("LANES", str(len(os.sched_getaffinity(0)) + 2))
        command = ["cargo", "nextest", "run", "--profile", profile, "--test-threads", lanes, "--no-tests=pass"]
        command += ["--run-ignored", "all"] if run_ignored else []
        status = subprocess.call([*command, *selection], env=env)

        results = list(read_junit(junit)) if junit.exists() else []
        if status != 0 and not any(result.outcome == FAILED for result in results):
            results.append(Result(title, "nextest", FAILED, detail=f"exit status {status}; the output is above"))
        elif not run_ignored:
            listing = ["cargo", "nextest", "list", "--run-ignored", "all", "--message-format", "json", *selection]
            results += ignored_tests(json.loads(subprocess.check_output(listing, env=env)))
        if not results:
            results.append(Result(title, "nextest", FAILED, detail="no test was selected"))
        if junit.exists():
            shutil.copy(junit, junit.with_name(f"{title}.xml"))
        self.results += map(self.excuse_missing_program, results)

    def excuse_missing_program(self, result):
        """A test that failed for lack of a program that could not be installed has not run."""
        for program in self.missing if result.outcome == FAILED else []:
            if re.search(rf"needs {re.escape(program)};|{re.escape(program)}\b.* is needed", result.detail):
                return Result(result.suite, result.test, SKIPPED, detail=f"{program} is not installed")
        return result


def can_mount():
    return os.geteuid() == 0 and os.access("/dev/fuse", os.R_OK | os.W_OK)


def prepare(run, selected):
    wanted = tools.PACKAGES | (tools.FULL_PACKAGES if run.full and "programs" in selected else {})
    for name in selected:
        wanted |= tools.SUITE_PACKAGES.get(name, {})
    run.missing = tools.install_packages(wanted)
    if run.missing:
        print("not installed, and only root on Debian can install them:", *run.missing)
    if tools.absent(["cargo-nextest"]) and tools.start_crate_installation(["cargo-nextest"], run.tools).wait() != 0:
        sys.exit("tests/run: cargo could not install cargo-nextest")
    if os.geteuid() == 0 and not os.path.exists("/dev/fuse") and shutil.which("modprobe"):
        subprocess.call(["modprobe", "fuse"])


def run_selection(run, suites, names):
    mutants = [suite for suite in suites if suite.package.endswith(MUTANT_SUFFIX)]
    mounting = [suite for suite in suites if suite.package == SUITES_PACKAGE]
    unit = [suite for suite in suites if suite not in mutants + mounting]
    named = [suite for suite in suites if suite.name in names]
    if not names and run.full:
        names, named = ["lint", "links", "unit", "mutants"], mounting

    if "lint" in names:
        run.lint()
    if "links" in names:
        run.step("links", ["tests/check-links"])
    if not names or set(names) - {"lint", "links", "doc"}:
        prepare(run, [suite.name for suite in named] + (EXTENDED_SUITES if "extended" in names else []))
    if not names:
        run.nextest("tests", [suite for suite in unit + mounting if not suite.is_extended()], libraries=True)
    if "extended" in names:
        run.nextest("extended", [suite for suite in unit + mounting if suite.is_extended()])
    if "unit" in names:
        run.nextest("unit", unit, libraries=True)
    elif "simulations" in names:
        run.nextest("simulations", [suite for suite in unit if suite.name in SIMULATIONS])
    if "unit" in names or "doc" in names:
        run.doc()
    if "mutants" in names:
        run.nextest("mutants", mutants)
    if "baseline" in names:
        compatibility = [suite for suite in mounting if suite.name == "compatibility"]
        run.nextest("baseline", compatibility, merged=False, only="test(/^baseline_/)")
    # Long runs mount a release build. The simulations always keep overflow checks and debug assertions.
    release = [suite for suite in named if run.full and suite in mounting]
    if rest := [suite for suite in named if suite not in release]:
        run.nextest("selected", rest, merged=False)
    if release:
        run.nextest("release", release, merged=release == mounting, profile="release")


def main():
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="tests/run", description=__doc__, formatter_class=formatter)
    parser.add_argument("--full", action="store_true", help="the long versions, one test at a time; takes hours")
    parser.add_argument("--totals", type=Path, metavar="FILE", help="add the counts to those in FILE; print the sum")
    parser.add_argument("names", nargs="*", metavar="NAME")
    arguments = parser.parse_intermixed_args()

    started = time.monotonic()
    sys.stdout.reconfigure(line_buffering=True)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    cargo_home = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    os.environ["PATH"] += f":/usr/local/sbin:/usr/sbin:/sbin:{cargo_home / 'bin'}"
    os.environ.setdefault("RUST_BACKTRACE", "0")
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--format-version", "1", "--no-deps"]))
    run = Run(Path(metadata["target_directory"]), arguments.full)
    os.environ["PATH"] += f":{run.tools / 'bin'}"

    suites = list(find_suites(metadata))
    known = GROUPS + sorted({suite.name for suite in suites})
    for name in arguments.names:
        if name not in known:
            parser.error(f"there is no test {name}; there are: {' '.join(known)}")
    try:
        run_selection(run, suites, arguments.names)
    except KeyboardInterrupt:
        run.results.append(Result("tests/run", "interrupted", FAILED))

    minutes, seconds = divmod(int(time.monotonic() - started), 60)
    print(f"\n=== summary after {minutes} min {seconds} s")
    if not arguments.names and not arguments.full:
        print("(.ci/run adds: tests/run lint links doc extended mutants)")
    print_summary(run.results, arguments.totals)
    return int(any(result.outcome == FAILED for result in run.results))


if __name__ == "__main__":
    sys.exit(main())
