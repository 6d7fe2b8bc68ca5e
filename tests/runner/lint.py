"""The checks that need no build."""

import re
import subprocess
import sys
from pathlib import Path

import tools
from results import SKIPPED, Result
from stages import Stage

EXEMPT = Path(__file__).with_name("lint-exempt")


def scripts() -> tuple[list[str], list[str]]:
    """Returns the shell scripts and the Python scripts of the repository, without those listed in `lint-exempt`."""
    exempt = set(EXEMPT.read_text().splitlines())
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    listing = subprocess.check_output(command, text=True)
    shell, python = [], []
    for name in listing.split("\0"):
        if name in exempt or Path(name).is_symlink() or not Path(name).is_file():
            continue
        with open(name, "rb") as file:
            first_line = file.readline(200)
        if name.endswith(".sh") or re.match(rb"#!.*\b(ba)?sh\b", first_line):
            shell.append(name)
        elif name.endswith(".py") or re.match(rb"#!.*\bpython", first_line):
            python.append(name)
    return shell, python


def check(stage: Stage, tools_folder: Path) -> None:
    shell, python = scripts()
    if tools.install_packages({"shellcheck": "shellcheck"}):
        stage.results.append(Result(stage.name, "shellcheck", SKIPPED, detail="shellcheck is not installed"))
    else:
        stage.check("shellcheck", ["shellcheck", "--external-sources", *shell])
    ruff, mypy = (tools.install_python_tool(name, tools_folder) for name in ("ruff", "mypy"))
    stage.check("ruff", [*ruff, "check", "--no-cache", "--config", ".config/ruff.toml", *python])
    stage.check("mypy", [*mypy, "--config-file", ".config/mypy.ini"])
    stage.check("terms", [sys.executable, "-B", "tests/runner/terms.py"])
    stage.check("runner", [sys.executable, "-B", "-m", "unittest", "discover", "tests/runner", "*_test.py"])
    deny = [str(tools.install_cargo_deny(tools_folder)), "--workspace", "--locked", "check"]
    stage.check("cargo-deny", [*deny, "--config", ".config/deny.toml", "bans", "licenses", "sources"])
