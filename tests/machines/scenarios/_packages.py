"""Runs the linters of the package formats."""

import subprocess
from pathlib import Path

from launcher import Lab, host

LINTERS = ("lintian", "rpm", "rpmlint")


def check_packages(lab: Lab, directory: Path) -> None:
    rpmlint = ["rpmlint", "--config", host.REPOSITORY / "packaging/rpmlint.toml", *directory.glob("*.rpm")]
    lintian = ["lintian", "--allow-root", "--fail-on=error", *directory.glob("*.deb")]
    for command in rpmlint, lintian:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        errors = [line for line in done.stdout.splitlines() if "E: " in line]
        lab.check(done.returncode == 0 and not errors, "\n".join([f"{command[0]} finds no error", *errors]))
