"""Selects the scripts that shellcheck and ruff examine."""

import re
import subprocess
from pathlib import Path

EXEMPT = Path(__file__).with_name("lint-exempt")


def scripts():
    """Returns the shell scripts and the Python scripts of the repository, without those listed in `lint-exempt`."""
    exempt = set(EXEMPT.read_text().splitlines())
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listing = subprocess.check_output(command, text=True)
    shell, python = [], []
    for name in listing.split("\0"):
        if name in exempt or not Path(name).is_file():
            continue
        with open(name, "rb") as file:
            first_line = file.readline(200)
        if name.endswith(".sh") or re.match(rb"#!.*\b(ba)?sh\b", first_line):
            shell.append(name)
        elif name.endswith(".py") or re.match(rb"#!.*\bpython", first_line):
            python.append(name)
    return shell, python
