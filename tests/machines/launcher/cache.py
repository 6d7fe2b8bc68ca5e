"""The directory that keeps guest images and kernels between runs."""

import fcntl
import hashlib
import os
import shutil
from collections.abc import Callable
from pathlib import Path


def directory() -> Path:
    default = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "lunfs-vm"
    return Path(os.environ.get("LUNFS_VM_CACHE") or default).resolve()


def path_of(name: str, recipe: object) -> Path:
    return directory() / f"{name}-{hashlib.sha256(repr(recipe).encode()).hexdigest()[:12]}"


def entry(name: str, recipe: object, build: Callable[[Path], None]) -> Path:
    """Returns a directory that `build` has filled, once for each `recipe`. Concurrent runs wait for one build."""
    path = path_of(name, recipe)
    if path.exists():
        return path
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{path}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            print(f"building {path}", flush=True)
            partial = Path(f"{path}.partial")
            shutil.rmtree(partial, ignore_errors=True)
            partial.mkdir()
            build(partial)
            partial.rename(path)
    return path
