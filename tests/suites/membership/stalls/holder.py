"""Keeps files open and locked in the directory given, and checks them once per line of input.

A process of its own: a child of a process with such descriptors would block in close(2) while the daemon is stopped.
"""
import fcntl
import os
import sys

os.chdir(sys.argv[1])
log = os.open("log", os.O_RDWR | os.O_CREAT | os.O_APPEND)
fcntl.lockf(log, fcntl.LOCK_EX)
locked = os.open("locked", os.O_RDWR | os.O_CREAT)
fcntl.flock(locked, fcntl.LOCK_EX)
unlinked = os.open("unlinked", os.O_RDWR | os.O_CREAT)
os.write(unlinked, b"kept" * 5000)
os.unlink("unlinked")
os.write(log, b"opened\n")
print("opened", flush=True)
for line in sys.stdin:
    os.write(log, line.encode())
    os.fsync(log)
    assert os.pread(unlinked, 30000, 0) == b"kept" * 5000
    assert "log" in os.listdir(".")
    print(line, end="", flush=True)
