"""Runs node/examples/fencing, which prints a line for each of its checks."""

import os

from launcher import Guest, Lab, host, programs


def install(lab: Lab) -> None:
    """Provides /host/fencing."""
    program = os.environ.get("LUNFS_FENCING_BIN") or programs.build("-p", "node", "--example", "fencing")
    host.run("strip", "-o", lab.share / "fencing", program)


def check(lab: Lab, guest: Guest, arguments: str) -> None:
    result = guest.attempt(f"/host/fencing {arguments}", 300)
    checks = [line for line in result.stdout.splitlines() if line.startswith(("ok ", "FAIL"))]
    for line in checks:
        lab.check(line.startswith("ok "), line[5:])
    if result.status != 0 or not checks:
        lab.check(False, f"fencing {arguments}: exit status {result.status}, {len(checks)} checks: {result.stderr}")
