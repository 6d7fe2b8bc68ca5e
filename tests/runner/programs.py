"""Builds the test programs, and runs them with cargo-nextest."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from dataclasses import dataclass, field, replace
from pathlib import Path

import guest
from results import FAILED, SKIPPED, Result, read_junit, suite_and_test
from stages import Stage
from suites import MOUNT_PACKAGE, UNIT, Metadata, Suite, expression, without_folder

# Simulations allocate and free whole disks. With these settings, glibc keeps that memory for the next one.
KEEP_MEMORY = "glibc.malloc.trim_threshold=0x10000000:glibc.malloc.mmap_threshold=0x2000000"


def build(stage: Stage, profile: str, *arguments: str) -> None:
    """Runs cargo. In the optimised profile, the wrapper `rustc` lints the programs as it compiles them."""
    # Selecting fewer packages would change the features of shared dependencies, and cargo would rebuild those.
    stage.require(["cargo", *arguments, "--workspace", "--profile", profile, "--color=never"])


@dataclass
class Batch:
    """The tests of one stage."""

    name: str
    suites: list[Suite]
    without: list[Suite] = field(default_factory=list)
    # The profile in nextest.toml.
    schedule: str = "default"
    # The Linux version of the guest that runs them.
    kernel: str | None = None
    # Variables that take precedence over those of the run.
    env: dict[str, str] = field(default_factory=dict)


@dataclass
class Test:
    program: str
    binary_id: str
    name: str
    is_ignored: bool

    @property
    def short_name(self) -> str:
        return without_folder(self.binary_id, self.name)

    def skipped(self, reason: str) -> Result:
        return Result(*suite_and_test(self.binary_id, self.name), SKIPPED, detail=reason)

    def why_ignored(self) -> str:
        output = subprocess.check_output([self.program, "--exact", self.name], text=True)
        reason = re.search(r"\.\.\. ignored, (.+)", output)
        return reason[1] if reason else "ignored"


class Programs:
    """The result of the one build of a run. nextest gets a list of it, and so never starts cargo."""

    def __init__(self, stage: Stage, metadata: Metadata, profile: str, suites: list[Suite], work: Path) -> None:
        self.folder = Path(metadata["target_directory"], profile)
        targets = sorted({f"--test={suite.program}" for suite in suites if suite.program})
        units = ["--lib", "--bin=lunfs"] * any(suite.name == UNIT for suite in suites)
        binaries = ["--bin=isolate"] + ["--bin=lunfs"] * any(suite.package == MOUNT_PACKAGE for suite in suites)
        build(stage, profile, "build", *targets, *binaries)
        if units:
            build(stage, profile, "test", "--no-run", *targets, *units)
        listing = ["cargo", "nextest", "list", "--list-type=binaries-only", "--message-format=json", "--cargo-quiet"]
        found = subprocess.check_output([*listing, "--cargo-profile", profile, "--workspace", *targets, *units])
        (work / "binaries.json").write_bytes(found)
        (work / "cargo.json").write_text(json.dumps(metadata))
        self.built = [f"--binaries-metadata={work}/binaries.json", f"--cargo-metadata={work}/cargo.json"]

    def selection(self, batch: Batch) -> list[str]:
        return [*self.built, "-E", f"{expression(batch.suites)} - {expression(batch.without)}"]

    def tests(self, batch: Batch) -> list[Test]:
        command = ["cargo", "nextest", "list", "--run-ignored=all", "--message-format=json", *self.selection(batch)]
        return [
            Test(binary["binary-path"], binary["binary-id"], name, case["ignored"])
            for binary in json.loads(subprocess.check_output(command))["rust-suites"].values()
            for name, case in binary["testcases"].items()
            if case["filter-match"]["status"] == "matches"
        ]

    def environment(self, batch: Batch) -> dict[str, str]:
        env = {"LUNFS_BIN": str(self.folder / "lunfs"), "LUNFS_REPORTS_SKIPS": "1"}
        if batch.schedule == "simulations":
            env["GLIBC_TUNABLES"] = KEEP_MEMORY
        # A guest runs one test at a time, and is discarded afterwards.
        if not batch.kernel:
            host = subprocess.check_output(["rustc", "--print=host-tuple"], text=True).strip().upper().replace("-", "_")
            env["LUNFS_ISOLATE"] = env[f"CARGO_TARGET_{host}_RUNNER"] = str(self.folder / "isolate")
        # The system's programs start faster than those of a version manager, and each lookup is slow in a guest.
        cargo = os.path.dirname(str(shutil.which("cargo")))
        return env | dict(os.environ) | batch.env | {"PATH": f"{cargo}:/usr/bin:/usr/sbin:{os.environ['PATH']}"}

    def run(self, stage: Stage, batch: Batch, full: bool) -> None:
        tests, env = self.tests(batch), self.environment(batch)
        if batch.kernel and (reason := guest.obstacle()):
            stage.results += (test.skipped(reason) for test in tests)
            return
        schedule = "full" if full else batch.schedule
        junit, report = Path("target/nextest", schedule, "junit.xml"), stage.log.with_suffix(".xml")
        for old in junit, report:
            old.unlink(missing_ok=True)
        options = ["--profile", schedule, "--no-tests=pass", *self.selection(batch), *["--run-ignored=all"] * full]
        if schedule == "default":
            # Many tests wait for leases and timeouts, so more of them run than there are CPUs.
            options += ["--test-threads", os.environ.get("LANES", str(len(os.sched_getaffinity(0)) + 6))]
        if batch.kernel:
            status = guest.run(stage, batch.kernel, options, env, junit, report)
        else:
            status = stage.call(["cargo", "nextest", "run", *options], env)
            if junit.exists():
                shutil.copy(junit, report)

        results = [test.skipped(test.why_ignored()) for test in tests if test.is_ignored and not full]
        if report.exists():
            results += read_junit(report.read_text())
        suffix = f" on Linux {batch.kernel}" if batch.kernel else ""
        stage.results += (replace(result, test=result.test + suffix) for result in results)
        if not tests:
            stage.record("nextest", "no test was selected")
        elif len(results) != len(tests) or status != 0 and not any(result.outcome == FAILED for result in results):
            stage.record("nextest", f"exit status {status} after {len(results)} of {len(tests)} tests")
