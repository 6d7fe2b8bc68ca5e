"""disk.py IMAGE FILE MODE: one machine's path to the shared disk, as a FUSE file.

The file MODE is empty, or holds "fail" or "hang"."""

import contextlib
import ctypes
import errno
import os
import struct
import sys
import time

GETATTR, OPEN, READ, WRITE, STATFS, RELEASE, FSYNC, FLUSH, INIT, INTERRUPT = 3, 14, 15, 16, 17, 18, 20, 25, 26, 36
BIG_WRITES, MAX_PAGES, DIRECT_IO = 1 << 5, 1 << 22, 1


def transfer(opcode, body):
    _, offset, size = struct.unpack_from("QQI", body)
    while (state := os.pread(mode, 4, 0)) == b"hang":
        time.sleep(0.05)
    if state == b"fail":
        return errno.EIO
    return os.pread(image, size, offset) if opcode == READ else struct.pack("Q", os.pwrite(image, body[40:], offset))


def answer(opcode, body):
    if opcode in (READ, WRITE):
        return transfer(opcode, body)
    if opcode == INIT:
        return struct.pack("4I2H2IH34x", 7, 28, 0, BIG_WRITES | MAX_PAGES, 16, 12, 1 << 20, 1, 256)
    if opcode == GETATTR:
        size = os.fstat(image).st_size
        return struct.pack("16x3Q36x2I12xI4x", 1, size, size // 512, 0o100600, 1, 4096)
    if opcode == OPEN:
        return struct.pack("QII", 0, DIRECT_IO, 0)
    if opcode == STATFS:
        return struct.pack("40x3I28x", 4096, 255, 4096)
    return b"" if opcode in (RELEASE, FSYNC, FLUSH) else errno.ENOSYS


image, mode, fuse = (os.open(path, os.O_RDWR) for path in (sys.argv[1], sys.argv[3], "/dev/fuse"))
options = f"fd={fuse},rootmode=100600,user_id=0,group_id=0,allow_other"
if ctypes.CDLL(None).mount(b"disk", sys.argv[2].encode(), b"fuse", 0, options.encode()):
    sys.exit("cannot mount the disk")
buffer = memoryview(bytearray(2 << 20))
# An unmount ends the connection.
with contextlib.suppress(OSError):
    while True:
        request = buffer[: os.readv(fuse, [buffer])]
        _, opcode, unique = struct.unpack_from("IIQ", request)
        if opcode != INTERRUPT:
            reply = answer(opcode, request[40:])
            error, data = (-reply, b"") if isinstance(reply, int) else (0, reply)
            os.writev(fuse, [struct.pack("IiQ", 16 + len(data), error, unique), data])
