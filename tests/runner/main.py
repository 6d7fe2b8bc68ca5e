"""Installs what the tests need, builds them, and runs them with cargo-nextest.

Without a name: the group `basic`, on the unoptimised build of the demo. All other runs use an optimised build, which is
incremental except for `ci`, `soak` and --full. Tests that need root or /dev/fuse are skipped without them. The last
line is "N passed, N failed, N skipped".

A NAME is a suite, which is a file in a folder of tests/suites or in the `tests` folder of a package, without `.rs`
(kill, crash, operations, ...); the name of one test function; SUITE::TEXT for the tests of a suite whose names contain
TEXT; or one of:
  links        links in the documentation, and its length
  lint         rustfmt, shellcheck, ruff, mypy, terms, the tests of this runner, cargo-deny, and a build with clippy
  doc          the examples in the documentation
  basic        the unit tests, and a test of each feature on real mounts
  mounts       the suites that use mounts, devices or the network
  simulations  the suites that work in memory, including `mutants`
  guest        coherence, mapping, lock and daemon replacement tests in a virtual machine with Linux 6.1
  ci           all of the above, with only a part of `guest`
  unit         all tests outside tests/suites
  mutants      checks that the stored witnesses detect each deliberate fault
  witnesses    finds the witnesses that are missing or outdated, and stores them in tests/fixtures/witnesses
  kernels      `guest` on Debian's current 6.1 and 6.12, and on the newest kernel that it packages
  soak         all tests, or those of the other NAMEs, with fresh seeds and more cases

The soak runs in slices of at most 20 minutes, and records their results in target/soak:
  soak           the slices that have not passed on their present code; a failed or interrupted one keeps its seed
  soak SUBJECT   the slices of that subject, or one slice by its name, even if they have passed
  soak older     the same for the slices that take the I/O path of older kernels
  soak --list    the state of each slice, and what has changed since its pass; the first word of its name is its subject
  soak --reset   deletes the records, so that the next run starts afresh
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import guest
import lint
import tools
from coverage import Coverage
from groups import CI, COUNTS, GROUPS, TESTS, batches
from programs import Batch, Programs, build
from results import FAILED, SKIPPED, print_summary
from slices import Slice, all_slices
from soak import Soak
from stages import Stage, Stages, Stop
from suites import MOUNT_PACKAGE, Metadata, UnknownName, find_suites


def can_mount() -> bool:
    return os.geteuid() == 0 and os.access("/dev/fuse", os.R_OK | os.W_OK)


def released_commits() -> list[str]:
    """Returns the commits of `released::ALL`, oldest first."""
    return re.findall(r'\("([0-9a-f]{7,})", "[0-9.]+"\)', Path("tests/src/released.rs").read_text())


def open_soak(metadata: Metadata) -> Soak:
    return Soak(Path(metadata["target_directory"], "soak"), list(all_slices(metadata)), Coverage(metadata).digests)


class Run:
    def __init__(self, metadata: Metadata, arguments: argparse.Namespace) -> None:
        self.metadata, self.full, self.build_only = metadata, arguments.full, arguments.build
        self.profile = "quick" if arguments.names or self.full else "demo"
        names = arguments.names or (["soak"] if self.full else ["basic"])
        self.names: list[str] = names + (CI if "ci" in names else TESTS if names == ["soak"] else [])
        # An incremental build runs slower. CI builds only once, and the soak runs for hours.
        self.is_incremental = self.profile == "quick" and not {"ci", "soak"} & set(names) and not self.full
        self.target = Path(metadata["target_directory"])
        self.soak = open_soak(metadata) if "soak" in names and not self.full and not arguments.kernel else None
        self.slices: list[Slice] = []
        if self.soak:
            others = [name for name in names if name != "soak"]
            self.slices = self.soak.named(others) if others else self.soak.pending()
            # Suites and tests run without slices, and leave no record.
            if others and not self.slices:
                for name in set(others) - set(GROUPS) - {suite.name for suite in find_suites(metadata)}:
                    if self.soak.named([name]):
                        raise UnknownName(name)
                self.soak = None
        self.batches = [part.batch for part in self.slices]
        if not self.soak:
            self.batches = list(batches(self.names, arguments.kernel, metadata))
        self.tools = self.target / "tools"
        self.stages = Stages(self.target / "logs")
        # The programs that could not be installed.
        self.missing: list[str] = []

    def set_environment(self) -> None:
        env = os.environ
        env["PATH"] += f":{self.tools / 'bin'}"
        env.setdefault("RUST_BACKTRACE", "0")
        # With a wrapper, cargo would build the demo's crates again.
        if self.profile != "demo":
            env["RUSTC_WORKSPACE_WRAPPER"] = str(Path("tests/runner/rustc").resolve())
        if self.is_incremental:
            env["CARGO_INCREMENTAL"] = "1"
        if "ci" in self.names and "LUNFS_FUSE_MINOR" not in env:
            env["LUNFS_DRAWS_PATH"] = "1"
        if "soak" in self.names:
            env["LUNFS_SOAK"] = "1"
            env.setdefault("LUNFS_FIRST_SEED", str(random.randrange(1 << 32)))
        env.setdefault("PROPTEST_RNG_SEED", env.get("LUNFS_FIRST_SEED", "1"))
        for name, (in_soak, in_full) in COUNTS.items() if self.full or "soak" in self.names else []:
            env.setdefault(name, str(in_full if self.full else in_soak))
        if self.full:
            env["LUNFS_FULL"] = "1"
        if "witnesses" in self.names:
            env["LUNFS_STORE_WITNESSES"] = "1"

    def check_sources(self) -> None:
        if {"links", "lint"} & set(self.names):
            with self.stages.gate("format") as stage:
                if "links" in self.names:
                    stage.check("links", ["tests/runner/check-links"])
                if "lint" in self.names:
                    stage.check("rustfmt", ["cargo", "fmt", "--all", "--check"])
        if "lint" in self.names:
            with self.stages.gate("lint") as stage:
                lint.check(stage, self.tools)
            with self.stages.gate("build+clippy") as stage:
                build(stage, self.profile, "clippy" if self.is_incremental else "build", "--all-targets")
                # Cargo repeats the warnings of what it has built earlier.
                warnings = re.findall(r"^warning(?!: spurious network).*(?:\n.+)*", stage.log.read_text(), re.MULTILINE)
                stage.record("clippy", "\n\n".join(warnings))

    def run_doc_tests(self) -> None:
        if "doc" in self.names:
            with self.stages.stage("doc") as stage:
                stage.check("doc", ["cargo", "test", "--profile=quick", "--workspace", "--doc"])
            stage.stop_if_failed()

    def build(self, work: Path) -> Programs:
        with self.stages.gate("test-list" if "lint" in self.names else "build") as stage:
            self.missing = tools.install_packages(tools.PACKAGES)
            if tools.absent(["cargo-nextest"]):
                tools.install_crates(["cargo-nextest"], self.tools)
            suites = [suite for batch in self.batches for suite in batch.suites]
            # The simulations keep their overflow checks and debug assertions.
            if self.full and "LUNFS_BIN" not in os.environ and any(it.package == MOUNT_PACKAGE for it in suites):
                stage.require(["cargo", "build", "--release"])
                os.environ["LUNFS_BIN"] = str(self.target / "release/lunfs")
            return Programs(stage, self.metadata, self.profile, suites, work)

    def install(self, stage: Stage, tests: list[str]) -> None:
        """Installs and builds the programs that `tests` run, so that nothing is compiled beside them."""

        def has(pattern: str) -> bool:
            return any(re.match(pattern, test) for test in tests)

        wanted = dict(tools.FULL_PACKAGES if self.full and has("programs::") else {})
        for pattern, packages in tools.TEST_PACKAGES.items():
            wanted |= packages if has(pattern) else {}
        self.missing += tools.install_packages(wanted)
        if self.missing:
            print("not installed, and only root on Debian can install them:", *self.missing)
        if os.geteuid() == 0 and not os.path.exists("/dev/fuse") and shutil.which("modprobe"):
            stage.call(["modprobe", "fuse"])
        if not can_mount():
            return
        if crates := tools.absent(crate for crate, pattern in tools.TEST_CRATES.items() if has(pattern)):
            tools.install_crates(crates, self.tools)
        *_, unsupported, previous = released_commits()
        of_previous = "compatibility::.*_release|foreign_tools::.*_release"
        for commit, users in ((unsupported, "compatibility::unsupported_release_"), (previous, of_previous)):
            if has(users) and f"LUNFS_{commit.upper()}_BIN" not in os.environ:
                stage.require(["tests/runner/build-release", commit])
        if any(batch.kernel for batch in self.batches) and not guest.obstacle():
            stage.require([guest.LAUNCHER, "--install"])

    def test_batch(self, programs: Programs, batch: Batch) -> Stage:
        with self.stages.stage(batch.name) as stage:
            programs.run(stage, batch, self.full)
        # A test that failed for lack of a program that could not be installed has not run.
        for result in stage.results:
            for program in self.missing if result.outcome == FAILED else []:
                if re.search(rf"needs {re.escape(program)};|{re.escape(program)}\b.* is needed", result.detail):
                    result.outcome, result.detail = SKIPPED, f"{program} is not installed"
        return stage

    def test(self, programs: Programs, selected: list[Batch]) -> None:
        for batch in selected:
            self.test_batch(programs, batch)

    def all_stages(self) -> None:
        self.check_sources()
        if not self.batches:
            return self.run_doc_tests()
        with tempfile.TemporaryDirectory(dir=self.target) as work:
            programs = self.build(Path(work))
            with self.stages.gate("tools") as stage:
                self.install(stage, [test.short_name for batch in self.batches for test in programs.tests(batch)])
            if self.build_only:
                return
            if self.soak:
                return self.soak.run(self.slices, lambda batch: self.test_batch(programs, batch))
            # rustdoc and a guest each use one CPU. The simulations fill the others, and end before the host's mounts.
            simulations = [batch for batch in self.batches if batch.schedule == "simulations"]
            guests = [batch for batch in self.batches if batch.kernel and not self.full]
            with ThreadPoolExecutor() as threads:
                in_memory = threads.submit(self.test, programs, simulations)
                self.run_doc_tests()
                in_guests = [threads.submit(self.test, programs, [batch]) for batch in guests]
                in_memory.result()
                self.test(programs, [batch for batch in self.batches if batch not in simulations + guests])
                for in_guest in in_guests:
                    in_guest.result()


def main() -> int:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="tests/run", description=__doc__, formatter_class=formatter)
    parser.allow_abbrev = False
    parser.add_argument("--full", action="store_true", help="the longest versions, one test at a time; takes hours")
    parser.add_argument("--kernel", help="run `guest` and the named tests on this Linux: 5.10, 6.1, 6.12 or newest")
    parser.add_argument("--build", action="store_true", help="install and build, but do not run the suites")
    parser.add_argument("--list", action="store_true", help="with `soak`: show the state of each slice")
    parser.add_argument("--reset", action="store_true", help="with `soak`: delete the records of all slices")
    parser.add_argument("names", nargs="*", metavar="NAME")
    arguments = parser.parse_intermixed_args()
    if arguments.kernel and (not arguments.names or set(arguments.names) & set(GROUPS) - {"guest", "soak"}):
        parser.error("--kernel needs `guest`, or the names of suites or tests")
    if (arguments.list or arguments.reset) and arguments.names != ["soak"]:
        parser.error("--list and --reset need `soak` as the only NAME")

    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    cargo_home = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    os.environ["PATH"] += f":/usr/local/sbin:/usr/sbin:/sbin:{cargo_home / 'bin'}"
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--format-version", "1", "--no-deps"]))
    if arguments.list or arguments.reset:
        soak = open_soak(metadata)
        if arguments.reset:
            soak.reset()
        print(soak.table())
        return 0
    try:
        run = Run(metadata, arguments)
    except UnknownName as name:
        known = GROUPS + sorted({suite.name for suite in find_suites(metadata)})
        subjects = "; `soak --list` shows the slices, which cannot be mixed with these" * ("soak" in arguments.names)
        parser.error(f"there is no test {name}; the groups and suites are: {' '.join(known)}{subjects}")
    run.set_environment()
    seed = os.environ.get("LUNFS_FIRST_SEED")
    repeat = f"\nrepeat with LUNFS_FIRST_SEED={seed}" if seed and not run.soak else ""
    print(f"cargo profile {run.profile}{', incremental' * run.is_incremental}{repeat}")
    try:
        run.all_stages()
    except Stop:
        print("\nthe remaining stages were not run")
    except KeyboardInterrupt:
        run.stages.all[-1].record("tests/run", "interrupted")
    results = run.stages.results()
    print_summary(results, run.stages.table() + (f"\n\n{run.soak.table()}" if run.soak else repeat))
    return int(any(result.outcome == FAILED for result in results))


if __name__ == "__main__":
    sys.exit(main())
