"""A program on the mount in argv[1]: evaluates each input line, and prints the result or the name of the error."""

import errno
import fcntl
import mmap
import os
import sqlite3
import struct
import subprocess
import sys

ROOT = sys.argv[1]
RANGE = "hhqqi4x"
files = {}
maps = {}
databases = []


def at(name):
    return f"{ROOT}/{name}"


def fd(name, flags=os.O_RDWR):
    """The descriptor that the program keeps open."""
    if name not in files:
        files[name] = os.open(at(name), flags)
    return files[name]


def read(name):
    with open(at(name)) as file:
        return file.read()


def write(name, text):
    with open(at(name), "w") as file:
        file.write(text)


def lock(name, kind, start, length, command=fcntl.F_SETLK):
    """Returns the type, start and length of the reply."""
    reply = struct.unpack(RANGE, fcntl.fcntl(fd(name), command, struct.pack(RANGE, kind, 0, start, length, 0)))
    return reply[0], reply[2], reply[3]


def page(text):
    """A buffer for O_DIRECT."""
    buffer = mmap.mmap(-1, 4096)
    buffer.write(text.ljust(4096))
    return buffer


def sql(statement):
    """The first value of the result, on a connection that the program keeps open."""
    if not databases:
        databases.append(sqlite3.connect(at("db"), timeout=60, isolation_level=None))
    try:
        rows = databases[0].execute(statement).fetchall()
    except sqlite3.OperationalError:
        return "ESQLITE"
    return rows[0][0] if rows else None


def shell(script):
    return subprocess.call(["sh", "-c", script], cwd="/", stderr=subprocess.DEVNULL)


print(flush=True)
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OSError as error:
        print(errno.errorcode[error.errno], flush=True)
