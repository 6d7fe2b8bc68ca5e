"""Scenarios that each need one step of the cache coherence protocol.

Usage: steps.py SCENARIO LOCAL PEER [DAEMON_PID]
LOCAL and PEER are two mounts of one volume. Exits with 3 if LOCAL shows stale data.
"""

import mmap
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time

PAGE = mmap.PAGESIZE
STALE = 3


def mapped(path, flags=os.O_RDONLY):
    fd = os.open(path, flags)
    return fd, mmap.mmap(fd, 0, prot=mmap.PROT_READ | (mmap.PROT_WRITE if flags == os.O_RDWR else 0))


def overwrite(path, data):
    with open(path, "r+b", buffering=0) as file:
        file.write(data)


def read(path):
    with open(path, "rb") as file:
        return file.read()


def attributes(local, peer):
    os.stat(f"{local}/file")
    os.chmod(f"{peer}/file", 0o600)
    return os.stat(f"{local}/file").st_mode & 0o777 == 0o600


def pages(local, peer):
    _, memory = mapped(f"{local}/file")
    assert memory[0:1] == b"o"
    overwrite(f"{peer}/file", b"n")
    return memory[0:1] == b"n"


def removed(local, peer):
    os.stat(f"{local}/file")
    os.rename(f"{peer}/file", f"{peer}/moved")
    return not os.path.exists(f"{local}/file")


def created(local, peer):
    assert not os.path.exists(f"{local}/new")
    os.mkdir(f"{peer}/new")
    return os.path.exists(f"{local}/new")


def renamed(local, peer):
    os.stat(f"{local}/file")
    os.rename(f"{local}/file", f"{local}/here")
    os.rename(f"{peer}/here", f"{peer}/there")
    return not os.path.exists(f"{local}/here")


def listing(local, peer):
    """The kernel would notice a new mtime itself."""
    fd, before = os.open(local, os.O_RDONLY), os.stat(peer)
    assert os.listdir(fd) == ["file"]
    os.mkdir(f"{peer}/new")
    os.utime(peer, ns=(before.st_atime_ns, before.st_mtime_ns))
    return "new" in os.listdir(fd) and "new" in os.listdir(local)


def bypassed(local, _peer):
    """Requests that bypass the page cache see a mapping's stores, and mappings see their changes."""
    fd, memory = mapped(f"{local}/file", os.O_RDWR)
    os.pwrite(fd, b"n", 0)
    os.ftruncate(fd, 64 * PAGE)
    large = mmap.mmap(fd, 0)
    large[32 * PAGE] = 1
    try:
        return memory[0:1] == b"n" and os.lseek(fd, 16 * PAGE, os.SEEK_DATA) <= 32 * PAGE
    except OSError:
        return False


def written(local, peer):
    """A write-through caches a page without a READ."""
    fd, memory = mapped(f"{local}/file", os.O_RDWR)
    os.pwrite(fd, b"w" * PAGE, PAGE)
    assert memory[PAGE:PAGE + 1] == b"w"
    overwrite(f"{peer}/file", b"n" * 2 * PAGE)
    return memory[PAGE:PAGE + 1] == b"n"


def refilled(local, peer):
    """While a write-through is on the way, a peer's read invalidates its page, and a store refills and dirties it."""
    fd, memory = mapped(f"{local}/file", os.O_RDWR)
    is_fresh = True
    for offset, length in [(0, PAGE), (PAGE + 10, 10), (3 * PAGE + 90, 20)]:
        page, data = offset - offset % PAGE, b"n" * length
        assert memory[offset:offset + 1] == b"o"
        writer = threading.Thread(target=os.pwrite, args=(fd, data, offset))
        writer.start()
        while writer.is_alive() and memory[offset:offset + 1] != b"n":
            time.sleep(0.001)
        read(f"{peer}/file")
        memory[page] = memory[page]
        writer.join()
        seen = memory[offset + 1:offset + length]
        memory.flush()
        stored = read(f"{peer}/file")[offset + 1:offset + length]
        is_fresh &= data.startswith(seen) and stored == data[1:] == os.pread(fd, length - 1, offset + 1)
    return is_fresh


def locked_page(local, _peer):
    """The writer holds its partial last page, which another thread has read and the kernel has dropped since."""
    fd = os.open(f"{local}/file", os.O_RDWR)
    for offset in [10, PAGE - 3, 3 * PAGE + 100]:
        reader = threading.Thread(target=os.pread, args=(fd, 4 * PAGE, 0))
        reader.start()
        reader.join()
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        os.pwrite(fd, b"new", offset)
        if os.pread(fd, 3, offset) != b"new":
            return False
    return True


def frozen(local, _peer):
    """A backup of a frozen volume reads a log, through an old descriptor and a new one."""
    reader, log = os.open(f"{local}/file", os.O_RDONLY), os.open(f"{local}/file", os.O_WRONLY | os.O_APPEND)
    lunfs = os.environ["LUNFS_BIN"]
    subprocess.run([lunfs, "freeze", sys.argv[2]], check=True)
    writer = threading.Thread(target=os.write, args=(log, b"n"))
    writer.start()
    while writer.is_alive() and not is_in_request(writer):
        time.sleep(0.001)
    is_fresh = os.pread(reader, 1, 0) == read(f"{local}/file")[-1:] == b"o"
    subprocess.run([lunfs, "thaw", sys.argv[2]], check=True)
    writer.join()
    return is_fresh


def is_in_request(thread):
    """Whether the thread is blocked in a system call whose third argument is 1."""
    with open(f"/proc/self/task/{thread.native_id}/syscall") as call:
        return call.read().split()[3:4] == ["0x1"]


def killed(local, peer):
    fd = os.open(f"{local}/file", os.O_PATH)
    os.stat(fd)
    os.kill(int(sys.argv[4]), signal.SIGKILL)
    os.chmod(f"{peer}/file", 0o600)
    try:
        return os.stat(fd).st_mode & 0o777 == 0o600
    except OSError:
        return True


def main():
    scenario, local, peer = sys.argv[1:4]
    # The peer prepares a new directory, which the local node therefore does not count as contended.
    directory = tempfile.mkdtemp(dir=peer)
    with open(f"{directory}/file", "wb") as file:
        file.write(b"o" * (3 * PAGE + 100))
    is_fresh = globals()[scenario](f"{local}/{os.path.basename(directory)}", directory)
    sys.exit(0 if is_fresh else STALE)


main()
