"""Runs cargo-nextest in a virtual machine with another kernel. The guest sees the files of this machine."""

from __future__ import annotations

import os
import platform
import shlex
import shutil
import tempfile
from pathlib import Path

from stages import Stage

KERNEL = "6.1"
MATRIX = (KERNEL, "6.12", "newest")
LAUNCHER = "tests/machines/run-guest"
# Several times what the group `guest` takes. It ends a guest whose kernel hangs.
LIMIT_SECONDS = 3600
VARIABLES = ("LUNFS_", "RUST_", "PROPTEST_", "PATH")


def obstacle() -> str | None:
    """Why this machine cannot run the guest."""
    if os.geteuid() != 0:
        return "needs root"
    if platform.machine() != "x86_64" or platform.freedesktop_os_release()["ID"] != "debian":
        return "the guest needs Debian on x86-64 as its host"
    return None


def run(stage: Stage, kernel: str, options: list[str], env: dict[str, str], junit: Path, report: Path) -> int:
    """Runs nextest with `options`, copies the guest's file `junit` to `report`, and returns the exit status."""
    with tempfile.TemporaryDirectory(prefix="lunfs-guest-") as name:
        out, limit = Path(name), LIMIT_SECONDS if stage.name.startswith("guest") else 0
        command = ["timeout", "--foreground", str(limit), LAUNCHER, "--kernel", kernel, "--host-root", "--memory=3072"]
        status = stage.call([*command, "--out", out, script(options, env, junit)])
        if (out / junit.name).exists():
            shutil.copy(out / junit.name, report)
    return status


def script(options: list[str], env: dict[str, str], junit: Path) -> str:
    """The shell commands for the guest."""
    env = {name: value for name, value in env.items() if name.startswith(VARIABLES)}
    env |= {"TMPDIR": "/scratch", "LUNFS_SCRATCH": "/scratch", "LUNFS_IN_GUEST": "1"}
    nextest = ["env", *(f"{name}={value}" for name, value in env.items()), str(shutil.which("cargo-nextest"))]
    nextest += ["nextest", "run"]
    return f"""uname -sr; modprobe loop; cd {shlex.quote(os.getcwd())}
        trap 'cp {junit} /out' EXIT
        {shlex.join(nextest + options)}"""
