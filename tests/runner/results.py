"""Test results: reads the JUnit report of cargo-nextest, and prints the summary."""

import json
import re
import sys
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass
from pathlib import Path
from xml.etree import ElementTree

PASSED, FAILED, SKIPPED = "passed", "failed", "skipped"
# The names of programs that contain several test files of a package.
MERGED_PROGRAMS = ("all", "extended")

# On one CPU, Rust's test harness prints the name first, and the test's output continues that line.
LINE_START = r"^(?:test \S+ \.\.\. )?"
# Rust's test harness cannot skip a test at run time, so such a test prints its reason and returns. New tests use the
# first form, through `need::skip`.
NOT_RUN = re.compile(LINE_START + r"(?:not run: (.+)|(.+), nothing tested.*|(only lunfs .+))$", re.MULTILINE)
# A test that ran, but left out one of its checks.
NOT_CHECKED = re.compile(LINE_START + r"not checked: (.+)$", re.MULTILINE)
# The first line of a panic, or of the report of a test's watchdog.
FAILURE = re.compile(" panicked at |: hangs: ")


@dataclass
class Result:
    suite: str
    test: str
    outcome: str
    seconds: float = 0.0
    # The reason for a skip, an excerpt of a failure, or the checks that a passed test left out.
    detail: str = ""


def suite_and_test(binary_id, name):
    """Names a test the same way, whether it ran in its own program or in its package's merged program."""
    package, _, program = binary_id.partition("::")
    if program in MERGED_PROGRAMS:
        return tuple(name.split("::", 1))
    return (program if program and not program.startswith("bin/") else f"{package} (unit)"), name


def excerpt(output):
    lines = output.splitlines()
    start = next((n for n, line in enumerate(lines) if FAILURE.search(line)), max(len(lines) - 12, 0))
    return "\n".join(line[:300] for line in lines[start : start + 12])


def read_junit(path):
    for case in ElementTree.parse(path).iter("testcase"):
        if case.find("skipped") is not None:
            continue
        output = "\n".join(case.findtext(stream, "") for stream in ("system-out", "system-err"))
        if case.find("failure") is not None or case.find("error") is not None:
            outcome, detail = FAILED, excerpt(output)
        elif reason := NOT_RUN.search(output):
            outcome, detail = SKIPPED, reason[reason.lastindex]
        else:
            outcome, detail = PASSED, "; ".join(sorted(set(NOT_CHECKED.findall(output))))
        yield Result(*suite_and_test(case.get("classname"), case.get("name")), outcome, float(case.get("time")), detail)


def counts_line(results):
    counts = Counter(result.outcome for result in results)
    return ", ".join(f"{counts[outcome]} {outcome}" for outcome in (PASSED, FAILED, SKIPPED))


def print_summary(results, totals_path=None):
    """The last line includes the results stored in `totals_path`, which is then updated."""
    suites, skips = defaultdict(list), defaultdict(list)
    for result in results:
        suites[result.suite].append(result)
        if result.outcome == SKIPPED:
            skips[result.detail].append(f"{result.suite}: {result.test}")
    for suite, own in sorted(suites.items(), key=lambda item: -sum(result.seconds for result in item[1])):
        seconds = sum(result.seconds for result in own)
        print(f"{seconds:6.0f} s  {suite}: {counts_line(own)}")
    for reason, tests in sorted(skips.items()):
        print(f"\nskipped, {reason}:", *tests, sep="\n  ")
    print_details(results, PASSED, "passed in part")
    print_details(results, FAILED, "FAILED")

    if totals_path:
        results = read_totals(totals_path) + results
        totals_path.write_text(json.dumps([asdict(result) for result in results]))
    print(f"\n{counts_line(results)}")


def print_details(results, outcome, heading):
    for result in results:
        if result.outcome == outcome and (result.detail or outcome == FAILED):
            print(f"\n{heading}: {result.suite}: {result.test}\n{result.detail}")


def read_totals(path):
    return [Result(**fields) for fields in json.loads(path.read_text() or "[]")] if path.exists() else []


def print_totals(paths):
    """Repeats the failures of all stages, which are far apart in the output, and prints the sum."""
    results = [result for path in paths for result in read_totals(path)]
    print_details(results, FAILED, "FAILED")
    print("", *(f"FAILED: {it.suite}: {it.test}" for it in results if it.outcome == FAILED), sep="\n")
    print(counts_line(results))


if __name__ == "__main__":
    print_totals(map(Path, sys.argv[1:]))
