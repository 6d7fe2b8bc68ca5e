"""Commands, files, threads and messages on the host."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Callable, TypeVar

HERE = Path(__file__).resolve().parent
BEGIN = time.time()
T = TypeVar("T")


def say(text: str) -> None:
    print(f"[{time.time() - BEGIN:6.1f}] {text}", flush=True)


def sh(command: str) -> str:
    return subprocess.run(command, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def read(path: Path | str) -> str:
    try:
        return Path(path).read_text(errors="replace")
    except OSError:
        return ""


def background(work: Callable[..., object], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=work, args=arguments, daemon=True)
    thread.start()
    return thread


def within(seconds: float, test: Callable[[], T], pause: float = 0.2) -> T:
    end = time.time() + seconds
    while not (result := test()) and time.time() < end:
        time.sleep(pause)
    return result


@contextlib.contextmanager
def workspace(program: Path) -> Iterator[Path]:
    """A directory in memory, with `program` as the lunfs of all commands. Needs a private mount namespace."""
    with tempfile.TemporaryDirectory(prefix="lunfs-site-") as name:
        sh(f"mount -t tmpfs -o mode=700 work {name}")
        try:
            Path(name, "lunfs").symlink_to(program.resolve())
            os.environ["PATH"] = f"{name}:{os.environ['PATH']}:/usr/sbin:/sbin"
            yield Path(name)
        finally:
            sh(f"umount --lazy {name}")
