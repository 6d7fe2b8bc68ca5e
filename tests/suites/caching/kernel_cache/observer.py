"""Observes a directory that a peer changes while this node is failing. Usage: observer.py DIRECTORY CHECK...

Each input line is a command, and is answered with "done":

  warm   runs every check, which must give the old value
  check  runs every check in a process of its own, and prints a line for each one that gives anything but the new
         value or an error. Blocked checks are left running, and may print later.
"""

import mmap
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress

REPETITIONS = 100
BLOCKED_AFTER_SECONDS = 3

# Relative paths stay on this mount when it is detached or replaced.
os.chdir(sys.argv[1])
descriptor = os.open("data", os.O_RDONLY)
mapping = mmap.mmap(os.open("mapped", os.O_RDONLY), 0, prot=mmap.PROT_READ)


def exists(name: str) -> bool:
    try:
        os.stat(name)
    except FileNotFoundError:
        return False
    return True


# Name: call, old value, new value.
CHECKS: dict[str, tuple[Callable[[], object], object, object]] = {
    "size": (lambda: os.stat("grown").st_size, 3, 6),
    "removed": (lambda: exists("removed"), True, False),
    "created": (lambda: exists("created"), False, True),
    "listing": (lambda: {"created", "removed"} & set(os.listdir()), {"removed"}, {"created"}),
    "pread": (lambda: os.pread(descriptor, 3, 0), b"old", b"new"),
    "mapping": (lambda: mapping[:3], b"old", b"new"),
}


def warm(names: list[str]) -> None:
    for name in names:
        call, old, _ = CHECKS[name]
        if (value := call()) != old:
            sys.exit(f"{name}: {value!r} before the change, expected {old!r}")


def report_stale(name: str) -> None:
    """A page that cannot be read ends the process with SIGBUS, which is an error like any other."""
    call, _, new = CHECKS[name]
    for _ in range(REPETITIONS):
        with suppress(OSError):
            if (value := call()) != new:
                os.write(1, f"{name}: {value!r}, expected {new!r}\n".encode())
                return


def check(names: list[str]) -> None:
    running = set()
    for name in names:
        pid = os.fork()
        if pid == 0:
            report_stale(name)
            os._exit(0)
        running.add(pid)
    deadline = time.monotonic() + BLOCKED_AFTER_SECONDS
    while running and time.monotonic() < deadline:
        running = {pid for pid in running if os.waitpid(pid, os.WNOHANG)[0] == 0}
        time.sleep(0.005)


for line in sys.stdin:
    {"warm": warm, "check": check}[line.strip()](sys.argv[2:])
    os.write(1, b"done\n")
