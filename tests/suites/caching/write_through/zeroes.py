"""Appends zeroes to a mapped page with each call whose data the daemon cannot reread: zeroes.py DIRECTORY PEER

One thread makes all calls, so nothing races, and none may fail with EINTR.
"""

import ctypes
import mmap
import os
import sys

LOCAL, PEER = sys.argv[1:]
SIZE, ADDED = 100, 1000
# Python itself would repeat a call after EINTR.
libc = ctypes.CDLL(None, use_errno=True)
LENGTH = ctypes.c_size_t(ADDED)

with open(f"{LOCAL}/zeroes", "wb") as file:
    file.write(bytes(ADDED))
source = os.open(f"{LOCAL}/zeroes", os.O_RDONLY)
pipe_out, pipe_in = os.pipe()


def splice(target):
    os.write(pipe_in, bytes(ADDED))
    return libc.splice(pipe_out, None, target, None, LENGTH, 0)


CALLS = {
    "copy_file_range": lambda target: libc.copy_file_range(source, None, target, None, LENGTH, 0),
    "sendfile": lambda target: libc.sendfile(target, source, None, LENGTH),
    "splice": splice,
}


def read(path, flags=0):
    descriptor = os.open(path, os.O_RDONLY | flags)
    data = os.read(descriptor, 4096)
    os.close(descriptor)
    return data


def overwrite(name):
    descriptor = os.open(f"{LOCAL}/{name}", os.O_WRONLY)
    os.pwrite(descriptor, b"a", 1)
    os.close(descriptor)


def shrink_on_peer(name, target):
    os.truncate(f"{PEER}/{name}", 2 * SIZE)
    os.fstat(target)
    os.truncate(f"{PEER}/{name}", SIZE)
    os.pread(target, SIZE, 0)


# What happens between the store and the append.
STEPS = {
    "nothing": lambda name, target, mapping: None,
    "msync": lambda name, target, mapping: mapping.flush(),
    "munmap": lambda name, target, mapping: mapping.close(),
    "fdatasync": lambda name, target, mapping: os.fdatasync(target),
    "close": lambda name, target, mapping: os.close(os.dup(target)),
    "chmod": lambda name, target, mapping: os.fchmod(target, 0o600),
    "seek": lambda name, target, mapping: os.lseek(target, 0, os.SEEK_HOLE),
    "direct-read": lambda name, target, mapping: read(f"{LOCAL}/{name}", os.O_DIRECT),
    "overwrite": lambda name, target, mapping: overwrite(name),
    "peer-read": lambda name, target, mapping: read(f"{PEER}/{name}"),
    "peer-truncation": lambda name, target, mapping: shrink_on_peer(name, target),
}

wrong = []
for step_name, step in STEPS.items():
    for call_name, call in CALLS.items():
        name = f"{step_name}-{call_name}"
        os.close(os.open(f"{LOCAL}/{name}", os.O_CREAT))
        target = os.open(f"{LOCAL}/{name}", os.O_RDWR)
        os.write(target, b"a" * SIZE)
        os.lseek(source, 0, os.SEEK_SET)
        with mmap.mmap(target, SIZE) as mapping:
            mapping[0:1] = b"b"
            step(name, target, mapping)
            if call(target) != ADDED:
                wrong.append(f"{name}: {os.strerror(ctypes.get_errno())}")
            elif {read(f"{root}/{name}") for root in (LOCAL, PEER)} != {b"b" + b"a" * (SIZE - 1) + bytes(ADDED)}:
                wrong.append(f"{name}: wrong data")
        os.close(target)
sys.exit("\n".join(wrong) or None)
