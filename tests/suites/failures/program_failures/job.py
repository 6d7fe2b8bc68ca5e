"""A job that flock(1) guards, on both nodes. Each commit is a synced record in a shared log."""

import os
import subprocess
import sys
import time
from pathlib import Path

from records import Records, append, paced

LENGTH = 16
WRITES_PER_TURN = 15


def record(number: int) -> bytes:
    return b"%15d\n" % number


def setup(records: Records, directory: Path) -> None:
    (directory / "lock").touch()
    (directory / "log").touch()


def write(records: Records, directory: Path) -> None:
    job = [sys.executable, "-BS", sys.argv[0], "once", records.folder, "job", "turn", records.program, directory]
    for _ in paced(0.2):
        ended = subprocess.run(["flock", directory / "lock", *job], stderr=subprocess.PIPE, text=True)
        if ended.returncode:
            records.error(f"flock exited with {ended.returncode}: {ended.stderr[-200:]}")


def commit(records: Records, directory: Path, holder: str) -> None:
    number = records.acknowledged() + 1
    # Opened by name each time, as by a shell script.
    with open(directory / "log", "r+b", buffering=0) as log:
        start = time.monotonic_ns()
        assert os.pwrite(log.fileno(), record(number), (number - 1) * LENGTH) == LENGTH
        append(records.folder / "locked-writes", f"{holder} {start} {time.monotonic_ns()}")
        os.fsync(log.fileno())
    records.acknowledge(number)


def turn(records: Records, directory: Path) -> None:
    """Runs under the lock, and ignores errors until its turn is over. The switch `hold` prolongs the turn."""
    holder = f"{records.program}/{os.getpid()}/{time.monotonic_ns()}"
    for step in paced(0.05):
        if step >= WRITES_PER_TURN and not records.switch("hold"):
            return
        try:
            if step == 0:
                verify(records, directory)
            commit(records, directory, holder)
        except OSError as error:
            records.error(error)


def read(records: Records, directory: Path) -> None:
    for _ in paced(0.3, seconds=2):
        try:
            verify(records, directory)
            records.progress()
        except OSError as error:
            records.error(error)


def verify(records: Records, directory: Path) -> None:
    wanted = records.acknowledged()
    log = (directory / "log").read_bytes()
    records.compare(wanted, sum(log.startswith(record(index + 1), index * LENGTH) for index in range(wanted)))
