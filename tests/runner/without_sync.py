"""Runs a command in which sync(2) does nothing. syncfs(2) and fsync(2) are not affected. Needs root.

fsck.gfs2 calls sync(2), even with -n. From Linux 6.18 that call waits for every FUSE mount of the host, also for those
whose daemon or disk another test has stopped, and keeps each from being unmounted meanwhile.
"""

import ctypes
import os
import signal
import struct
import sys

SYNC = {"x86_64": 162, "aarch64": 81}
LOAD_WORD, JUMP_IF_EQUAL, RETURN = 0x20, 0x15, 0x06
RETURN_ZERO, ALLOW = 0x0005_0000, 0x7FFF_0000
PR_SET_SECCOMP, MODE_FILTER = 22, 2


def skip_call(number: int) -> None:
    steps = [(LOAD_WORD, 0, 0, 0), (JUMP_IF_EQUAL, 0, 1, number), (RETURN, 0, 0, RETURN_ZERO), (RETURN, 0, 0, ALLOW)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    if ctypes.CDLL(None).prctl(PR_SET_SECCOMP, ctypes.c_ulong(MODE_FILTER), program) != 0:
        print("cannot filter sync(2); this test may wait for other tests", file=sys.stderr)


if __name__ == "__main__":
    if call := SYNC.get(os.uname().machine):
        skip_call(call)
    # Python ignores these, which the command would inherit.
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored, signal.SIG_DFL)
    os.execvp(sys.argv[1], sys.argv[1:])
