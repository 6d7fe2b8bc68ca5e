"""Test results: reads the JUnit report of cargo-nextest, and prints the summary."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from xml.etree import ElementTree

from suites import without_folder

PASSED, FAILED, SKIPPED = "passed", "failed", "skipped"

# On one CPU, Rust's test harness prints the name first, and the test's output continues that line.
LINE_START = r"^(?:test \S+ \.\.\. )?"
# Rust's test harness cannot skip a test at run time, so such a test prints its reason and returns. New tests use the
# first form, through `need::skip`.
NOT_RUN = re.compile(LINE_START + r"(?:not run: (.+)|(.+), nothing tested.*|(only lunfs .+))$", re.MULTILINE)
# A test that passed, but left out one of its checks or has advice.
REMARK = re.compile(LINE_START + r"((?:not checked|note): .+)$", re.MULTILINE)
# The last line of `isolate`.
CPU = re.compile(r"^CPU seconds: ([0-9.]+)$", re.MULTILINE)
# The first line of a panic, or of the report of a test's watchdog.
FAILURE = re.compile(" panicked at |: hangs: ")


@dataclass
class Result:
    suite: str
    test: str
    outcome: str
    seconds: float = 0.0
    # The reason for a skip, an excerpt of a failure, or the remarks of a passed test.
    detail: str = ""
    cpu_seconds: float | None = None


def suite_and_test(binary_id: str, name: str) -> tuple[str, str]:
    package, _, program = binary_id.partition("::")
    if not program or program.startswith("bin/"):
        return f"{package} (unit)", name
    suite, _, test = without_folder(binary_id, name).partition("::")
    return suite, test


def excerpt(output: str) -> str:
    lines = output.splitlines()
    # The runs of a mutant panic before the test itself does.
    starts = [n for n, line in enumerate(lines) if FAILURE.search(line)] or [max(len(lines) - 12, 0)]
    start = starts[-1 if "every_mutant_is_detected" in output else 0]
    return "\n".join(line[:300] for line in lines[start : start + 12])


def read_junit(text: str) -> Iterator[Result]:
    for case in ElementTree.fromstring(text).iter("testcase"):
        if case.find("skipped") is not None:
            continue
        output = "\n".join(case.findtext(stream, "") for stream in ("system-out", "system-err"))
        if case.find("failure") is not None or case.find("error") is not None:
            outcome, detail = FAILED, excerpt(output)
        elif reason := NOT_RUN.search(output):
            outcome, detail = SKIPPED, reason[reason.lastindex or 0]
        else:
            remarks = {remark for remark in REMARK.findall(output) if "RUST_BACKTRACE" not in remark}
            outcome, detail = PASSED, "\n".join(sorted(remarks))
        suite, test = suite_and_test(case.attrib["classname"], case.attrib["name"])
        cpu = CPU.findall(output)
        yield Result(suite, test, outcome, float(case.attrib["time"]), detail, float(cpu[-1]) if cpu else None)


def counts_line(results: list[Result]) -> str:
    counts = Counter(result.outcome for result in results)
    return ", ".join(f"{counts[outcome]} {outcome}" for outcome in (PASSED, FAILED, SKIPPED))


def print_summary(results: list[Result], stage_table: str) -> None:
    skips = defaultdict(list)
    for result in results:
        if result.outcome == SKIPPED:
            skips[result.detail].append(f"{result.suite}::{result.test}")
    for reason, tests in sorted(skips.items()):
        print(f"\nskipped, {reason}:", *tests, sep="\n  ")
    for outcome, heading in ((PASSED, "passed with remarks"), (FAILED, "FAILED")):
        for result in results:
            if result.outcome == outcome and result.detail:
                print(f"\n{heading}: {result.suite}::{result.test}\n{result.detail}")
    if slowest := sorted((it for it in results if it.seconds), key=lambda it: -it.seconds)[:10]:
        print("\n wall s  CPU s  slowest tests")
        for result in slowest:
            cpu = "" if result.cpu_seconds is None else f"{result.cpu_seconds:.1f}"
            print(f"{result.seconds:7.1f}{cpu:>7}  {result.suite}::{result.test}")
    print(f"\n{stage_table}\n")
    print(*(f"FAILED: {it.suite}::{it.test}" for it in results if it.outcome == FAILED), counts_line(results), sep="\n")
