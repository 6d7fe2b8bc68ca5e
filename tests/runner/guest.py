"""Runs cargo-nextest in a virtual machine with another kernel. The guest sees the files of this machine."""

from __future__ import annotations

import os
import platform
import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path

import tools

KERNEL = "6.1"
LAUNCHER = "tests/machines/run-guest"
# Over twice what the group `guest` takes. It ends a guest whose kernel hangs.
LIMIT_SECONDS = 1500
VARIABLES = ("LUNFS_", "RUST_", "CARGO_TARGET_", "PATH")


def group() -> list[str]:
    """The names of the tests in the group `guest`."""
    lines = Path(__file__).with_name("guest-tests").read_text().splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def obstacle() -> str | None:
    """Why this machine cannot run the guest."""
    if os.geteuid() != 0:
        return "needs root"
    if platform.machine() != "x86_64" or platform.freedesktop_os_release()["ID"] != "debian":
        return "the guest needs Debian on x86-64 as its host"
    return None


def run(kernel: str, build: list[str], options: list[str], env: dict[str, str], junit: Path, limited: bool) -> int:
    """Runs nextest with `options` on the programs that the cargo options `build` select. Returns its exit status."""
    with tools.apt_lock():
        if status := subprocess.call([LAUNCHER, "--install"]):
            return status
    with tempfile.TemporaryDirectory(prefix="lunfs-guest-") as name:
        share, out = Path(name, "share"), Path(name, "out")
        share.mkdir()
        listing = ["cargo", "nextest", "list", "--list-type", "binaries-only", "--message-format", "json", *build]
        (share / "binaries.json").write_bytes(subprocess.check_output(listing, env=env))
        metadata = ["cargo", "metadata", "--format-version", "1", "--no-deps"]
        (share / "cargo.json").write_bytes(subprocess.check_output(metadata))
        command = ["timeout", "--foreground", str(LIMIT_SECONDS if limited else 0), LAUNCHER, "--kernel", kernel]
        command += ["--host-root", "--memory", "3072", "--share", str(share), "--out", str(out)]
        status = subprocess.call([*command, script(options, env, junit)])
        if (out / junit.name).exists():
            junit.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(out / junit.name, junit)
    return status


def script(options: list[str], env: dict[str, str], junit: Path) -> str:
    """The shell commands for the guest."""
    env = {name: value for name, value in env.items() if name.startswith(VARIABLES)}
    # Each lookup in the host's files is slow, so the system's programs come first.
    env |= {"PATH": f"/usr/bin:/usr/sbin:{env['PATH']}", "TMPDIR": "/scratch", "LUNFS_SCRATCH": "/scratch"}
    nextest = ["env", *(f"{name}={value}" for name, value in env.items()), str(shutil.which("cargo-nextest"))]
    nextest += ["nextest", "run", "--binaries-metadata", "/host/binaries.json", "--cargo-metadata", "/host/cargo.json"]
    return f"""uname -sr; modprobe loop; cd {shlex.quote(os.getcwd())}
        trap 'cp {junit} /out' EXIT
        {shlex.join(nextest + options)}"""
