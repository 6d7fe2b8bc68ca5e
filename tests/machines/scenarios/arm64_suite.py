"""The tests of the group `guest` pass on arm64, with Linux 6.1 and pages of 4 KiB."""

from launcher import Lab

from ._arm64 import run_suite


def run(lab: Lab) -> None:
    run_suite(lab, "arm64", 4096)
