"""job.py KIND: a program on one machine. It reports each step on standard output, and goes on after an error.
The file KIND.calls gets a line for each call, with the times of its start and end.

job.py list FIRST KIND...: prints KIND/NAME for each step since the name FIRST whose result the volume has."""

import collections
import contextlib
import functools
import glob
import mmap
import os
import sqlite3
import subprocess
import sys
import time
from pathlib import Path

MOUNT, NODE, LOCAL = Path(os.environ["M"]), os.environ["N"], Path(os.environ["D"])
OWN, INCOMING, SPOOL = MOUNT / NODE, MOUNT / "incoming", MOUNT / "spool"


@contextlib.contextmanager
def timed():
    with open(LOCAL / f"{sys.argv[1]}.calls", "ab", buffering=0) as calls:
        calls.write(f"\n{time.time()}".encode())
        try:
            yield
        finally:
            calls.write(f" {time.time()}".encode())


@timed()
def call(*words):
    if (result := subprocess.run(words, stderr=subprocess.PIPE, text=True)).returncode:
        raise OSError(result.stderr.strip())


def mover(name, number):
    """Moves files into a directory of all nodes and into its own, and syncs a few."""
    target = INCOMING if number % 16 == 0 else OWN / "moved"
    (LOCAL / name).write_text(name)
    call("mv", LOCAL / name, target)
    if number % 13:
        return "done"
    call("sync", target / name, target)
    return "synced"


@functools.cache
def connection():
    opened = sqlite3.connect(OWN / "app.db", isolation_level=None)
    opened.executescript("pragma journal_mode=wal; pragma synchronous=full; create table if not exists t(name)")
    return opened


def sqlite(name, number):
    """A bystander with file locks and a shared mapping. It is idle most of the time."""
    if number % 8:
        return "idle"
    database = connection()
    with timed():
        database.execute("insert into t values (?)", [name])
    return "synced"


@timed()
def append(path, name):
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_SYNC)
    try:
        os.write(file, f"\n{name:1000}\n".encode())
    finally:
        os.close(file)


def careful(name, number):
    """A bystander that can lose only a write in flight. It also reads the files of its peers, as a backup would."""
    if number % 8:
        return "idle"
    append(OWN / "careful", name)
    with timed():
        paths = glob.glob(f"{MOUNT}/n[!{NODE[1]}]/app.db-shm")
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            for file in Path(path), Path(path).with_name("careful"):
                with timed():
                    file.read_bytes()
    return "synced"


def archives():
    return [Path(mount, NODE) for mount in glob.glob(f"{MOUNT}[1-9]")]


def archiver(name, number):
    """Appends to its file on each further volume."""
    if number % 4:
        return "idle"
    for archive in archives():
        append(archive, name)
    return "synced"


def committer(name, _):
    """Appends to its log in each step."""
    append(OWN / "committer", name)
    return "synced"


def sharer(name, _):
    """Delivers to a spool and appends to a log that all nodes use, so its node ships these calls."""
    with timed():
        (SPOOL / "tmp" / name).write_text(name)
    with timed():
        (SPOOL / "tmp" / name).rename(SPOOL / "new" / name)
    # A buffered file would repeat a failed write when it is closed.
    with timed(), open(SPOOL / "log", "ab", buffering=0) as log:
        log.write(f"\n{name}\n".encode())
    return "done"


@functools.cache
def mapping():
    with open(OWN / "mapper", "r+b") as file:
        return mmap.mmap(file.fileno(), 0)


def mapper(name, _):
    """Keeps all pages of a mapping dirty, and never syncs."""
    pages, offset = mapping(), int(time.time() * 10) * 32 % len(mapping()) + 1
    with timed():
        pages[offset : offset + len(name)] = name.encode()
    # After many invalidations the kernel stops reading ahead, and each page then costs a request to the disk.
    for first in range(0, len(pages), 16 * 4096):
        with timed():
            pages[first : first + 16 * 4096 : 4096] = bytes(16)
    return "done"


def results(kind):
    if kind == "mover":
        files = [*INCOMING.glob(f"{NODE}-*"), *(OWN / "moved").iterdir()]
        return [file.read_text() for file in files if file.name >= sys.argv[2]]
    if kind == "sharer":
        logged = collections.Counter((SPOOL / "log").read_text().replace("\0", " ").split())
        assert max(logged.values(), default=1) == 1, f"logged twice: {logged.most_common(1)}"
        return [name for name in os.listdir(SPOOL / "new") if name in logged]
    if kind == "archiver":
        return set.intersection(*(set(archive.read_text().replace("\0", " ").split()) for archive in archives()))
    if kind == "sqlite":
        return [name for name, in connection().execute("select name from t")]
    return (OWN / kind).read_text().replace("\0", " ").split()


if sys.argv[1] == "list":
    print(*(f"{kind}/{name}" for kind in sys.argv[3:] for name in results(kind)))
    sys.exit()
for number in range(sys.maxsize):
    name = f"{NODE}-{time.time():.3f}"
    try:
        outcome = globals()[sys.argv[1]](name, number)
    except (OSError, sqlite3.Error) as error:
        outcome = f"error {error!r}"
    if outcome != "idle":
        os.write(1, f"{time.time()} {name} {outcome}\n".encode())
    time.sleep(0.1 if sys.argv[1] == "committer" else 0.3)
