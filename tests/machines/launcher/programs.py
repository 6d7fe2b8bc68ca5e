"""The programs under test, built from this repository."""

import functools
import json
import os
import subprocess
import tarfile
import tempfile
from pathlib import Path

from . import host
from .errors import Failure


def build(*selection: str) -> Path:
    """Builds one executable with the release profile; emulation is too slow for unoptimised code."""
    command = ["cargo", "build", "--release", "--message-format=json-render-diagnostics", *selection]
    done = subprocess.run(command, cwd=host.REPOSITORY, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode != 0:
        raise Failure(f"cargo build {' '.join(selection)} failed")
    return Path([path for line in done.stdout.splitlines() if (path := json.loads(line).get("executable"))][-1])


@functools.cache
def lunfs() -> Path:
    if name := os.environ.get("LUNFS_BIN"):
        if not os.access(name, os.X_OK) or not os.path.isfile(name):
            raise Failure(f"LUNFS_BIN={name} is not an executable file")
        return Path(name).resolve()
    return build("--workspace", "--bin", "lunfs")


def pack_lunfs(archive: Path) -> None:
    """Writes the files of `lunfs install` to an archive, which guests unpack when they boot."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as name, tarfile.open(archive, "w") as tar:
        tree = Path(name)
        host.run(lunfs(), "install", "--destdir", tree)
        host.run("strip", tree / "usr/local/sbin/lunfs")
        # Files only: the guest's /sbin is a symbolic link.
        for path in [*tree.glob("usr/local/sbin/*"), *tree.glob("sbin/*")]:
            tar.add(path, path.relative_to(tree))
