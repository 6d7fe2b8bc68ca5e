"""Usage: sync_and_reset.py DIRECTORY THREADS

Each thread writes a file, stores to a mapping of another, syncs, and repeats that. Even threads call sync(2), odd ones
syncfs(2). After /run/reset has appeared, the first sync that returns stops the daemon. The program then records each
thread's synced rounds in /out/rounds, and resets the machine.
"""

import ctypes
import json
import mmap
import os
import signal
import sys
import threading
from pathlib import Path

libc = ctypes.CDLL(None, use_errno=True)
directory, rounds = Path(sys.argv[1]), [0] * int(sys.argv[2])
resetting = threading.Lock()


def reset() -> None:
    synced = json.dumps(rounds)
    device = directory.stat().st_dev
    record = json.loads(Path(f"/run/lunfs/{os.major(device)}:{os.minor(device)}.json").read_text())
    os.kill(record["pid"], signal.SIGSTOP)
    Path("/out/rounds").write_text(synced)
    Path("/proc/sysrq-trigger").write_text("b")


def work(thread: int) -> None:
    file = os.open(directory / f"mapped-{thread}", os.O_RDWR | os.O_CREAT)
    os.ftruncate(file, 8)
    counter = mmap.mmap(file, 0)
    while True:
        number = rounds[thread] + 1
        (directory / f"{thread}-{number}").write_text(f"{number}\n" * 2000)
        counter[:] = b"%08d" % number
        if thread % 2 == 0:
            libc.sync()
        elif libc.syncfs(file) != 0:
            print("syncfs fails:", os.strerror(ctypes.get_errno()), flush=True)
            os._exit(1)
        rounds[thread] = number
        if number == 3:
            print("running", flush=True)
        if os.path.exists("/run/reset"):
            with resetting:
                reset()


directory.mkdir()
for index in range(len(rounds)):
    threading.Thread(target=work, args=(index,)).start()
