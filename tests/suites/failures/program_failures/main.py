"""Runs one role of a workload.

main.py once RECORDS WORKLOAD ROLE PROGRAM DIR   runs it to its end
main.py unit RECORDS WORKLOAD ROLE PROGRAM DIR   runs it as a service until standard input ends

The first process of a unit never uses the volume. It runs the role in a child, again whenever that exits normally, and
finally kills all of its descendants, as systemd does when it stops a unit.
"""

import ctypes
import importlib
import os
import select
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from records import Records

PR_SET_CHILD_SUBREAPER = 36


def children() -> list[int]:
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):
            if int(Path("/proc", name, "stat").read_bytes().rsplit(b")", 1)[1].split()[1]) == os.getpid():
                found.append(int(name))
    return found


def kill_descendants() -> None:
    """Orphans become children of this process, so each round reaches the next generation."""
    with suppress(ChildProcessError):
        while True:
            for pid in children():
                os.kill(pid, signal.SIGKILL)
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
            select.select([], [], [], 0.01)


def start(records: Records, role: Callable[[], None]) -> int:
    if pid := os.fork():
        return pid
    try:
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        role()
    except Exception as error:
        records.error(repr(error))
        os._exit(1)
    os._exit(0)


def unit(records: Records, role: Callable[[], None]) -> None:
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    child = start(records, role)
    while not select.select([sys.stdin], [], [], 0.1)[0]:
        if child and (ended := os.waitpid(child, os.WNOHANG))[0]:
            if ended[1]:
                records.error(f"exited with {os.waitstatus_to_exitcode(ended[1])}")
            child = 0 if ended[1] else start(records, role)
    kill_descendants()


def main() -> None:
    how, folder, workload, role, program, directory = sys.argv[1:]
    records = Records(Path(folder), workload, program)
    # `sqlite-wal` is a variant of the module `sqlite`.
    function = getattr(importlib.import_module(workload.split("-")[0]), role)
    if how == "unit":
        unit(records, lambda: function(records, Path(directory)))
    else:
        function(records, Path(directory))


main()
