"""Installs what the tests need, builds them, and runs them with cargo-nextest.

Without a name: the unit tests, the conformance suites and most other suites that mount a volume. Tests that need root
or /dev/fuse are skipped without them. The last line is "N passed, N failed, N skipped".

A NAME is a suite, which is a file in the `tests` folder of a package without `.rs` (kill, crash, operations, ...); the
name of one test function; SUITE::TEXT for the tests of a suite whose names contain TEXT; or one of:
  unit         the tests of all product crates, and the examples in their documentation
  doc          only the examples in the documentation
  extended     the suites that a run without names leaves out, including the simulations
  seeded       the part of `extended` that checks a fixed number of cases, however long that takes
  realtime     the rest of `extended`
  simulations  the randomised simulations, at their normal length
  mutants      checks that the simulations detect deliberately wrong code
  guest        coherence, mapping, lock and daemon replacement tests in a virtual machine with Linux 6.1
  baseline     a cluster of commit f1ef123 and the current code; its examples against the current crates
  api          the public Rust API against the last release, and rustdoc's warnings
  lint         rustfmt, clippy, cargo-deny, shellcheck, ruff, mypy, and the tests of this runner
  links        links in the documentation
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import api
import guest
import lint
import tools
from results import FAILED, PASSED, SKIPPED, Result, print_summary, read_junit, suite_and_test
from suites import UnknownName, find_suites, select

GROUPS = "unit doc extended seeded realtime simulations mutants guest baseline api lint links".split()
SUITES_PACKAGE = "lunfs-tests"
MUTANT_SUFFIX = "-with-mistakes"
SIMULATIONS = """check_fsck cluster_models cluster_sim crash damaged fuse_simulation lock_simulation node_simulation
    reference_model""".split()
# These can run in the background: they have no time limits of their own.
SEEDED = "cluster_models cluster_sim crash lock_simulation reference_model".split()
# Left to the group `extended`, to keep a run without names short: all test files of these packages, and these suites.
EXTENDED_PACKAGES = ["cluster", "dlm", "fs-core", "lunfs-sim", "node"]
EXTENDED_SUITES = """adopting big_directory big_files compatibility demo file_ranges format_golden kernel_volumes
    monitoring mount_smoke packages program_failures removed_elsewhere repair service_database service_supervision
    service_units service_upgrade sixteen_nodes trim vhdx_qemu""".split()
# These run the last release beside the current code.
UPGRADE_SUITES = {"compatibility", "service_upgrade"}
# Simulations allocate and free whole disks. With these settings, glibc keeps that memory for the next one.
KEEP_MEMORY = "glibc.malloc.trim_threshold=0x10000000:glibc.malloc.mmap_threshold=0x2000000"
BACKGROUND_NICE = 12
FULL = {
    "LUNFS_FULL": 1,
    "LUNFS_CHECKED": 10_000,
    "LUNFS_CLUSTER_SEEDS": 100_000,
    "LUNFS_CRASH_IMAGES": 500_000,
    "LUNFS_DAMAGED": 20_000,
    "LUNFS_DEVICE_ERRORS": 200,
    "LUNFS_FUSE_SECONDS": 1200,
    "LUNFS_LOCK_SEEDS": 100_000,
    "LUNFS_MODEL_SEQUENCES": 100_000,
    "LUNFS_REPAIRED": 2_000,
    "LUNFS_SHORT_IMAGES": 100_000,
    "LUNFS_SIM_SECONDS": 1200,
}


def is_extended(suite):
    return suite.package in EXTENDED_PACKAGES or suite.name in EXTENDED_SUITES


def listed_tests(listing):
    """Yields the program and the name of each test that matches the filter of `cargo nextest list`."""
    for binary in listing["rust-suites"].values():
        for name, case in binary["testcases"].items():
            if case["filter-match"]["status"] == "matches":
                yield binary, name


def ignored_tests(tests):
    """Yields a result, with the reason of its `#[ignore]`, for each test that nextest leaves out for that attribute."""
    for binary, name in tests:
        if binary["testcases"][name]["ignored"]:
            output = subprocess.check_output([binary["binary-path"], "--exact", name], text=True)
            reason = re.search(r"\.\.\. ignored, (.+)", output)
            yield Result(*suite_and_test(binary["binary-id"], name), SKIPPED, detail=reason[1] if reason else "ignored")


class Run:
    def __init__(self, metadata, arguments):
        self.metadata = metadata
        self.full, self.background, self.build_only = arguments.full, arguments.background, arguments.build
        self.target = Path(metadata["target_directory"])
        self.tools = self.target / "tools"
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
        deny = [tools.install_cargo_deny(self.tools), "--workspace", "--locked", "check"]
        self.step("cargo-deny", [*deny, "--config", ".config/deny.toml", "bans", "licenses", "sources"])
        shell, python = lint.scripts()
        if tools.install_packages({"shellcheck": "shellcheck"}):
            self.results.append(Result("shellcheck", "shellcheck", SKIPPED, detail="shellcheck is not installed"))
        else:
            self.step("shellcheck", ["shellcheck", "--external-sources", *shell])
        ruff, mypy = (tools.install_python_tool(name, self.tools) for name in ("ruff", "mypy"))
        self.step("ruff", [*ruff, "check", "--no-cache", "--config", ".config/ruff.toml", *python])
        self.step("mypy", [*mypy, "--config-file", ".config/mypy.ini"])
        self.step("runner", [sys.executable, "-B", "-m", "unittest", "discover", "tests/runner", "*_test.py"])

    def build_environment(self, profile):
        env = dict(os.environ)
        if profile == "quick":
            env["RUSTC_WORKSPACE_WRAPPER"] = str(Path("tests/runner/rustc").resolve())
        return env

    def doc(self):
        command = ["cargo", "test", "--quiet", "--profile", "quick", "--workspace", "--doc"]
        self.step("doc", [*command, "--exclude", f"*{MUTANT_SUFFIX}"], self.build_environment("quick"))

    def nextest(self, title, suites, *, libraries=False, merged=True, only=None, profile="quick", kernel=None):
        """Builds and runs suites, in a guest if `kernel` is given.

        `libraries` adds the tests in `src`; `only` is a filter for one ignored test.
        """
        env = self.build_environment(profile)
        # Selecting fewer packages would change the features of shared dependencies, and cargo would rebuild those.
        packages = ["--workspace"]
        for name, value in (FULL if self.full else {}).items():
            env.setdefault(name, str(value))
        if not any(suite.package.endswith(MUTANT_SUFFIX) for suite in suites):
            packages += ["--exclude", f"*{MUTANT_SUFFIX}"]
        programs, filters = zip(*(suite.selector(merged) for suite in suites))
        targets = [word for program in sorted(set(programs)) for word in program]
        mounting = {suite.name for suite in suites if suite.package == SUITES_PACKAGE}

        # nextest does not build the binary under test, which belongs to another package than the suites.
        binary = ["--bin", "lunfs"] if mounting else []
        if all(suite.name in SEEDED or suite.package.endswith(MUTANT_SUFFIX) for suite in suites):
            env.setdefault("GLIBC_TUNABLES", KEEP_MEMORY)
        if not self.step(f"build {title}", ["cargo", "build", "--profile", profile, *packages, *targets, *binary], env):
            return
        env.setdefault("LUNFS_BIN", str(self.target / profile / "lunfs"))
        if libraries:
            targets += ["--lib", "--bin", "lunfs"]
            filters += ("kind(lib)", "kind(bin)")
            build = ["cargo", "test", "--no-run", "--quiet", "--profile", profile, *packages, *targets]
            if not self.step("build unit tests", build, env):
                return
        # The tests would build it themselves, but beside others that have time limits.
        if mounting & UPGRADE_SUITES and not only and can_mount() and "LUNFS_678AA35_BIN" not in env:
            self.step(f"build {api.RELEASE}", ["tests/runner/build-release", api.RELEASE])
        if self.build_only:
            return

        installation = None
        crates = tools.absent(
            crate for suite, crate in (("programs", "fsx"), ("pjdfstest", "pjdfstest")) if suite in mounting
        )
        if crates and can_mount():
            installation = tools.start_crate_installation(crates, self.tools)
            env["LUNFS_INSTALL_LOCK"] = str(self.tools / "lock")
            if kernel:
                installation.wait()

        print(f"\n=== {title}")
        build = ["--cargo-profile", profile, "--cargo-quiet", *packages, *targets]
        results = self.execute(title, build, only or "|".join(filters), env, self.full or bool(only), kernel)
        # A name that no longer matches must not shrink a selection unnoticed.
        for suite in suites if title == "guest" else []:
            if not any(result.suite == suite.name and re.search(suite.pattern, result.test) for result in results):
                results.append(Result(suite.name, suite.pattern, FAILED, detail="no test of this name has a result"))
        suffix = f" on Linux {kernel}" if kernel else ""
        self.results += (replace(result, suite=result.suite + suffix) for result in results)
        if installation:
            installation.wait()

    def execute(self, title, build, expression, env, run_ignored, kernel):
        """Runs the tests that `expression` selects in the programs of `build`, and returns their results."""
        env["LUNFS_REPORTS_SKIPS"] = "1"
        if shutil.which("unshare") and subprocess.call(["unshare", "--mount", "true"], stderr=subprocess.DEVNULL) == 0:
            host = re.search(r"^host: (.+)", subprocess.check_output(["rustc", "-vV"], text=True), re.MULTILINE)[1]
            folder = Path("tests/runner").resolve()
            without_sync = "" if kernel else f" {sys.executable} -IS {folder}/without_sync.py"
            env[f"CARGO_TARGET_{host.upper().replace('-', '_')}_RUNNER"] = f"{folder}/isolate{without_sync}"
        profile = "full" if self.full else "guest" if kernel else "background" if self.background else "default"
        junit = Path("target/nextest", profile, "junit.xml")
        junit.unlink(missing_ok=True)
        # Many tests wait for leases and timeouts, so more of them run than there are CPUs.
        lanes = "1" if self.full or kernel else os.environ.get("LANES", str(len(os.sched_getaffinity(0)) + 2))
        options = ["--profile", profile, "--test-threads", lanes, "--no-tests=pass", "-E", expression]
        options += ["--run-ignored", "all"] if run_ignored else []
        listing = ["cargo", "nextest", "list", "--run-ignored", "all", "--message-format", "json", "-E", expression]
        tests = list(listed_tests(json.loads(subprocess.check_output([*listing, *build], env=env))))
        if not kernel:
            status = subprocess.call(["cargo", "nextest", "run", *options, *build], env=env)
        elif reason := guest.obstacle():
            return [Result(*suite_and_test(file["binary-id"], name), SKIPPED, detail=reason) for file, name in tests]
        else:
            status = guest.run(kernel, build, options, env, junit, limited=title == "guest")

        results = list(read_junit(junit)) if junit.exists() else []
        if status != 0 and not any(result.outcome == FAILED for result in results):
            results.append(Result(title, "nextest", FAILED, detail=f"exit status {status}; the output is above"))
        elif not run_ignored:
            results += ignored_tests(tests)
        if not results:
            results.append(Result(title, "nextest", FAILED, detail="no test was selected"))
        if junit.exists():
            shutil.copy(junit, junit.with_name(f"{title}.xml"))
        return list(map(self.excuse_missing_program, results))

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


def run_selection(run, names, named, kernel):
    """`named` holds the suites and tests that `names` select besides the groups."""
    suites = list(find_suites(run.metadata))
    mutants = [suite for suite in suites if suite.package.endswith(MUTANT_SUFFIX)]
    mounting = [suite for suite in suites if suite.package == SUITES_PACKAGE]
    unit = [suite for suite in suites if suite not in mutants + mounting]
    if not names and run.full:
        names, named = ["lint", "links", "api", "unit", "mutants"], mounting

    if "lint" in names:
        run.lint()
    if "links" in names:
        run.step("links", ["tests/check-links"])
    if not names or set(names) - {"lint", "links", "doc", "api"}:
        extended = EXTENDED_SUITES if "extended" in names or "realtime" in names else []
        prepare(run, [suite.name for suite in named] + extended)
    if not names:
        run.nextest("tests", [suite for suite in unit + mounting if not is_extended(suite)], libraries=True)
    if "extended" in names:
        run.nextest("extended", [suite for suite in unit + mounting if is_extended(suite)])
    if "seeded" in names:
        run.nextest("seeded", [suite for suite in unit if suite.name in SEEDED])
    if "realtime" in names:
        run.nextest("realtime", [suite for suite in unit + mounting if is_extended(suite) and suite.name not in SEEDED])
    if "unit" in names:
        run.nextest("unit", unit, libraries=True)
    elif "simulations" in names:
        run.nextest("simulations", [suite for suite in unit if suite.name in SIMULATIONS])
    if "unit" in names or "doc" in names:
        run.doc()
    if "api" in names:
        run.step("api", [sys.executable, "-B", api.__file__], run.build_environment("quick"))
    if "mutants" in names:
        run.nextest("mutants", mutants)
    if "guest" in names:
        selected = [suite for name in guest.group() for suite in select(name, run.metadata)]
        run.nextest("guest", selected, kernel=kernel or guest.KERNEL)
    if "baseline" in names:
        compatibility = [suite for suite in mounting if suite.name in ("compatibility", "key_rotation")]
        run.nextest("baseline", compatibility, merged=False, only="test(/^baseline_/)")
    # Long runs mount a release build. The simulations always keep overflow checks and debug assertions.
    release = [suite for suite in named if run.full and suite in mounting]
    if rest := [suite for suite in named if suite not in release]:
        run.nextest("selected", rest, merged=False, kernel=kernel)
    if release:
        run.nextest("release", release, merged=release == mounting, profile="release", kernel=kernel)


def yield_the_cpus():
    """Lowers the priority of this process and its children, in a session of their own."""
    os.nice(BACKGROUND_NICE)
    # With autogroups, the scheduler divides time among sessions first, and each daemon is a session.
    with contextlib.suppress(OSError):
        os.setsid()
        Path("/proc/self/autogroup").write_text(str(BACKGROUND_NICE))


def main():
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(prog="tests/run", description=__doc__, formatter_class=formatter)
    parser.add_argument("--full", action="store_true", help="the long versions, one test at a time; takes hours")
    parser.add_argument("--totals", type=Path, metavar="FILE", help="add the results to those in FILE; print the sum")
    parser.add_argument("--kernel", help="run `guest` and the named tests in a guest with this Linux: 5.10, 6.1, 6.12")
    parser.add_argument("--build", action="store_true", help="install and build, but do not run the suites")
    parser.add_argument("--background", action="store_true", help="run at a low priority, beside another tests/run")
    parser.add_argument("names", nargs="*", metavar="NAME")
    arguments = parser.parse_intermixed_args()
    if arguments.kernel and (not arguments.names or set(arguments.names) & set(GROUPS) - {"guest"}):
        parser.error("--kernel needs `guest`, or the names of suites or tests")
    if arguments.background:
        yield_the_cpus()

    started = time.monotonic()
    sys.stdout.reconfigure(line_buffering=True)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    cargo_home = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    os.environ["PATH"] += f":/usr/local/sbin:/usr/sbin:/sbin:{cargo_home / 'bin'}"
    os.environ.setdefault("RUST_BACKTRACE", "0")
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--format-version", "1", "--no-deps"]))
    run = Run(metadata, arguments)
    os.environ["PATH"] += f":{run.tools / 'bin'}"

    try:
        named = [suite for name in arguments.names if name not in GROUPS for suite in select(name, metadata)]
        run_selection(run, arguments.names, named, arguments.kernel)
    except UnknownName as name:
        known = GROUPS + sorted({suite.name for suite in find_suites(metadata)})
        parser.error(f"there is no test {name}; the groups and suites are: {' '.join(known)}")
    except KeyboardInterrupt:
        run.results.append(Result("tests/run", "interrupted", FAILED))
    status = int(any(result.outcome == FAILED for result in run.results))
    if arguments.build:
        return status

    minutes, seconds = divmod(int(time.monotonic() - started), 60)
    print(f"\n=== summary after {minutes} min {seconds} s")
    if not arguments.names and not arguments.full:
        print("(.ci/run adds: tests/run lint links doc api extended mutants guest)")
    print_summary(run.results, arguments.totals)
    return status


if __name__ == "__main__":
    sys.exit(main())
