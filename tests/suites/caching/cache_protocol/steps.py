"""Scenarios that each need one step of the cache coherence protocol.

Usage: steps.py SCENARIO LOCAL PEER [DAEMON_PID]
LOCAL and PEER are two mounts of one volume. Exits with 3 if LOCAL shows stale data.
"""

import contextlib
import ctypes
import errno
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
MAPPING_REFUSED = 4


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
    fd, before = os.open(local, os.O_RDONLY | os.O_DIRECTORY), os.stat(peer)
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
    # Before Linux 6.16, close(2) waits for the blocked write. So nothing closes the file or calls exec until the thaw.
    thaw = subprocess.Popen(["sh", "-c", 'read -r _; exec "$0" thaw "$1"', lunfs, sys.argv[2]], stdin=subprocess.PIPE)
    writer = threading.Thread(target=os.write, args=(log, b"n"))
    writer.start()
    while writer.is_alive() and not is_in_request(writer):
        time.sleep(0.001)
    late_reader = os.open(f"{local}/file", os.O_RDONLY)
    is_fresh = os.pread(reader, 1, 0) == os.read(late_reader, 4 * PAGE)[-1:] == b"o"
    thaw.communicate()
    assert thaw.returncode == 0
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


def repeat(seconds, *steps):
    """Repeats each step in its own process. Returns False if one has returned False or failed with EIO."""
    end, children = time.monotonic() + seconds, []
    for step in steps:
        children.append(os.fork())
        if children[-1] == 0:
            status, turn = 1, 0
            try:
                while (is_fresh := step(turn) is not False) and time.monotonic() < end:
                    turn += 1
                status = 0 if is_fresh else STALE
            except Exception as error:
                print(f"{step.__name__}: {error!r}", file=sys.stderr, flush=True)
                status = STALE if getattr(error, "errno", 0) == errno.EIO else 1
            finally:
                os._exit(status)
    statuses = {os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children}
    assert statuses <= {0, STALE}
    return statuses == {0}


def reader_of(path):
    def read_first_byte(_turn):
        with open(path, "rb", buffering=0) as file:
            file.read(1)
        time.sleep(0.002)

    return read_first_byte


def read_into_mapping(local, peer):
    """A peer takes the target's glock while the kernel has the target's pages pinned for a direct read."""
    size = 128 * PAGE
    os.truncate(f"{local}/file", size)
    _, memory = mapped(f"{local}/file", os.O_RDWR)
    source, view = os.open(f"{local}/source", os.O_CREAT | os.O_RDWR | os.O_APPEND), memoryview(memory)

    def copy(turn):
        data = os.urandom(size)
        os.write(source, data)
        os.lseek(source, turn * size, os.SEEK_SET)
        buffers = [view[:100], view[100:]]
        assert (os.readv(source, buffers) if turn % 2 else os.preadv(source, buffers, turn * size)) == size
        memory.flush()
        return read(f"{peer}/file") == data

    return repeat(1, copy, reader_of(f"{peer}/file"))


def direct_read(local, _peer):
    """Descriptors that bypass the page cache read what was stored to a mapping."""
    _, memory = mapped(f"{local}/file", os.O_RDWR)
    buffer = mmap.mmap(-1, PAGE)
    for value, flags in enumerate([os.O_RDWR | os.O_APPEND, os.O_DIRECT]):
        fd = os.open(f"{local}/file", flags)
        memory[0] = value
        if os.preadv(fd, [buffer], 0) != PAGE or buffer[0] != value:
            return False
    return True


def resized(local, peer):
    """The kernel holds back the writeback of a store while a slow truncation runs and a peer reads."""
    fd, memory = mapped(f"{local}/file", os.O_RDWR)
    assert memory[0:1] == b"o"

    def resize(_turn):
        os.ftruncate(fd, 5 * PAGE)

    def sync(_turn):
        time.sleep(0.3)
        memory[0:1] = b"n"
        # close(2) starts writeback at once; msync(2) first waits for the inode lock.
        os.close(os.dup(fd))
        memory.flush()

    def look(_turn):
        while memory[0:1] != b"n":
            time.sleep(0.05)
        time.sleep(0.3)
        return read(f"{peer}/file")[0:1] == b"n"

    return repeat(0, resize, sync, look)


def mapped_mtime(local, peer):
    """A store that msync(2) has made durable does not come back with the old mtime."""
    fd, memory = mapped(f"{local}/file", os.O_RDWR)
    memory[0] = 1
    memory.flush()
    os.utime(fd, (1, 1))
    os.fsync(fd)
    memory[0] = 2
    memory.flush()
    os.kill(int(sys.argv[4]), signal.SIGKILL)
    assert read(f"{peer}/file")[0] == 2
    return os.stat(f"{peer}/file").st_mtime != 1


def sticky(local, peer):
    """A peer replaces a user's file with one of root, while that user's unlink waits for the lock of a slow write."""
    os.chmod(peer, 0o1777)
    os.chown(f"{peer}/file", 1000, 1000)
    os.close(os.open(f"{peer}/of-root", os.O_CREAT))
    directory, fd = os.open(local, os.O_PATH), os.open(f"{local}/file", os.O_RDWR)
    if (user := os.fork()) == 0:
        os.setuid(1000)
        threading.Thread(target=os.write, args=(fd, b"n")).start()
        time.sleep(0.03)
        with contextlib.suppress(PermissionError):
            os.unlink("file", dir_fd=directory)
        os._exit(0)
    time.sleep(0.1)
    os.rename(f"{peer}/of-root", f"{peer}/file")
    assert os.waitpid(user, 0)[1] == 0
    return os.path.exists(f"{peer}/file")


def sessions(local, peer):
    """Creates and unlinks hold the directory while a peer removes cached names. No path walk passes the barrier."""
    is_fresh = True
    for round_number in range(12):
        here, there = f"{local}/{round_number}", f"{peer}/{round_number}"
        os.mkdir(there)
        for name in ("cached", "0", "2"):
            os.mknod(f"{there}/{name}")
        os.stat(f"{here}/cached")

        def churn(path):
            for _ in range(10):
                os.close(os.open(path, os.O_CREAT))
                os.rename(path, f"{path}.old")
                os.unlink(f"{path}.old")

        threads = [threading.Thread(target=churn, args=(f"{here}/{name}",)) for name in range(4)]
        for thread in threads:
            thread.start()
        os.rename(f"{there}/cached", f"{there}/moved")
        is_fresh &= not os.path.exists(f"{here}/cached")
        for thread in threads:
            thread.join()
        assert os.listdir(here) == ["moved"]
    return is_fresh


def start_until(state, call, *arguments):
    thread = threading.Thread(target=call, args=arguments)
    thread.start()
    task = f"/proc/self/task/{thread.native_id}"
    with contextlib.suppress(OSError):
        while read(f"{task}/stat").split()[2] != state or b"futex" in read(f"{task}/wchan"):
            time.sleep(0.001)
    return thread


def lock_directory(path):
    truncation = start_until(b"S", os.truncate, f"{path}/slow", 1)
    return [truncation, *(start_until(b"D", os.unlink, f"{path}/{name}") for name in ("slow", "queued"))]


def many_names(local, peer):
    """A peer changes many cached names while an unlink is queued for the directory."""
    names = [str(number) for number in range(700)]
    for name in ("slow", "queued", *names):
        os.mknod(f"{peer}/{name}")
    assert all(os.path.exists(f"{local}/{name}") and not os.path.exists(f"{local}/{name}.new") for name in names)
    for name in names:
        os.utime(f"{peer}/{name}")
    threads = lock_directory(local)
    for name in names:
        os.rename(f"{peer}/{name}", f"{peer}/{name}.new")
    for thread in threads:
        thread.join()
    assert not os.path.exists(f"{local}/queued")
    return all(os.path.exists(f"{local}/{name}.new") and not os.path.exists(f"{local}/{name}") for name in names)


def many_open_names(local, peer):
    """A peer has renamed many open files, and a local call holds the directory until the volume is thawed."""
    names = [str(number) for number in range(520)]
    for name in names:
        os.mknod(f"{peer}/{name}")
    directory = os.open(local, os.O_RDONLY)
    fds = [os.open(f"{local}/{name}", os.O_RDONLY) for name in (*names, "file")]
    for name in names:
        os.rename(f"{peer}/{name}", f"{peer}/{name}.new")
    lunfs = os.environ["LUNFS_BIN"]
    subprocess.run([lunfs, "freeze", sys.argv[2]], check=True)
    try:
        threads = [start_until(b"S", os.utime, directory)]
        has_passed, seen = os.path.exists(f"{local}/file") and threads[0].is_alive(), []
        for name in names[::173] if has_passed else []:
            threads.append(start_until(b"D", lambda path: seen.append(os.path.exists(path)), f"{local}/{name}"))
    finally:
        subprocess.run([lunfs, "thaw", sys.argv[2]], check=True)
    for thread in threads:
        thread.join()
    return has_passed and not any(seen) and all(os.fstat(fd).st_nlink == 1 for fd in fds)


def blocked_elsewhere(local, peer):
    """A thread looks a name up and then blocks in an unrelated kernel function, while the directory is locked."""
    for name in ("kept", "removed", "slow", "queued", "other"):
        os.mknod(f"{peer}/{name}")
    fd = os.open(f"{local}/slow", os.O_RDONLY)
    assert all(os.path.exists(f"{local}/{name}") for name in ("kept", "removed", "queued"))

    def look_up_and_seek():
        os.stat(f"{local}/other")
        os.lseek(fd, 0, os.SEEK_END)

    threads = [start_until(b"S", os.truncate, f"{local}/slow", 1), start_until(b"D", look_up_and_seek)]
    threads.append(start_until(b"D", os.unlink, f"{local}/slow"))
    os.rename(f"{peer}/removed", f"{peer}/moved")
    has_passed = os.path.exists(f"{local}/kept") and threads[0].is_alive()
    assert not os.path.exists(f"{local}/removed")
    for thread in threads:
        thread.join()
    return has_passed


def locked_directory(local, peer):
    """A slow truncation blocks an unlink, which holds the directory while a peer changes cached names."""
    for name in ("kept", "removed", "slow", "queued"):
        os.mknod(f"{peer}/{name}")
    fd = os.open(f"{local}/removed", os.O_RDONLY)
    assert [os.path.exists(f"{local}/{name}") for name in ("kept", "slow", "created")] == [True, True, False]
    threads, seen = lock_directory(local), {}
    os.rename(f"{peer}/removed", f"{peer}/created")
    has_passed = os.path.exists(f"{local}/kept") and threads[0].is_alive()
    for name in ("removed", "created"):
        threads.append(start_until(b"D", lambda name: seen.update({name: os.path.exists(f"{local}/{name}")}), name))
    for thread in threads:
        thread.join()
    os.close(fd)
    assert seen == {"removed": False, "created": True}
    return has_passed


def rename_race(local, peer):
    """Both nodes rename a file or a symlink to one name. The kernel may have to revalidate either name."""
    os.symlink(".", f"{local}/link")
    start, errors = threading.Barrier(2, timeout=120), [[] for _ in range(90)]

    def race(root):
        directory = os.open(root, os.O_PATH)
        for number, found in enumerate(errors):
            old = f"link/{number}" if number % 2 else str(number)
            if root == local:
                os.mknod(f"{root}/{old}") if number % 5 else os.symlink("x", f"{root}/{old}")
                if number % 3:
                    os.mknod(f"{root}/{old}.new")
            start.wait()
            assert os.path.lexists(f"{root}/{old}.new") == bool(number % 3)
            start.wait()
            try:
                os.rename(old, f"{old}.new", src_dir_fd=directory, dst_dir_fd=directory)
            except OSError as error:
                found.append(type(error))

    thread = threading.Thread(target=race, args=(peer,))
    thread.start()
    race(local)
    thread.join()
    return all(found == [FileNotFoundError] for found in errors)


def directory_race(local, peer):
    """Both nodes rename a directory to one name. The kernel has cached the old name in every second round."""
    start, errors = threading.Barrier(2, timeout=120), [[] for _ in range(90)]

    def race(root):
        directory = os.open(root, os.O_PATH)
        for number, found in enumerate(errors):
            if root == local:
                os.mkdir(f"{root}/{number}")
            start.wait()
            if number % 2:
                os.stat(f"{root}/{number}")
            start.wait()
            try:
                os.rename(str(number), f"{number}.new", src_dir_fd=directory, dst_dir_fd=directory)
            except OSError as error:
                found.append(type(error))

    thread = threading.Thread(target=race, args=(peer,))
    thread.start()
    race(local)
    thread.join()
    return all(found == [FileNotFoundError] for found in errors)


def locked_root(local, peer):
    return locked_directory(os.path.dirname(local), os.path.dirname(peer))


def zeroes_after_truncation(local, peer):
    """The daemon verifies these zeroes in the writer's buffer. Python would hide EINTR by a new call."""
    fd = os.open(f"{local}/file", os.O_RDWR)
    os.truncate(f"{peer}/file", 100)
    assert os.lseek(fd, 0, os.SEEK_END) == 100
    assert ctypes.CDLL(None).write(fd, bytes(50), 50) == 50
    os.pwritev(fd, [b"a\0", b"\0b"], 150)
    return read(f"{peer}/file") == b"o" * 100 + bytes(50) + b"a\0\0b"


def failed_write(local, peer):
    """A write covers a hole and a dirty page. It fails on a full volume, so the kernel rereads both pages."""
    # In any one round, a block may still be free, or the page may be written back before the write fails.
    ends = range(2 * PAGE, 41 * PAGE, 2 * PAGE)
    with open(f"{peer}/sparse", "wb") as file:
        for end in ends:
            file.seek(end - PAGE)
            file.write(b"o" * PAGE)
    filler = os.open(f"{local}/filler", os.O_WRONLY | os.O_CREAT)
    for length in (1 << 20, PAGE):
        with contextlib.suppress(OSError):
            while True:
                os.posix_fallocate(filler, os.fstat(filler).st_size, length)
    fd, memory = mapped(f"{local}/sparse", os.O_RDWR)
    kept = []
    for end in ends:
        memory[end - 4 : end] = b"data"
        try:
            os.pwrite(fd, b"w" * (PAGE + 1), end - 2 * PAGE)
        except OSError:
            kept.append(os.pread(fd, 4, end - 4) == b"data")
    assert kept, "the volume is not full"
    memory.flush()
    os.ftruncate(filler, 0)
    content = read(f"{peer}/sparse")
    return all(kept) and all(content[end - 4 : end] == b"data" for end in ends)


def appended(local, peer):
    """Some kernels zero the last page from their outdated size on, in each of these calls."""
    calls = [
        os.utime,
        lambda fd: os.ftruncate(fd, 3000),
        lambda fd: os.posix_fallocate(fd, 2 * PAGE, PAGE),
        lambda fd: os.pwrite(fd, b"c", 3000),
        os.fsync,
    ]
    for name, call in enumerate(calls):
        with open(f"{peer}/{name}", "ab", buffering=0) as log:
            log.write(b"head")
            fd, memory = mapped(f"{local}/{name}", os.O_RDWR)
            log.write(b"tail")
        memory[0:1] = b"H"
        call(fd)
        memory[1:2] = b"E"
        memory.flush()
    return all(read(f"{peer}/{name}").startswith(b"HEadtail") for name in range(len(calls)))


def main():
    scenario, local, peer = sys.argv[1:4]
    # The peer prepares a new directory, which the local node therefore does not count as contended.
    directory = tempfile.mkdtemp(dir=peer)
    with open(f"{directory}/file", "wb") as file:
        file.write(b"o" * (3 * PAGE + 100))
    try:
        is_fresh = globals()[scenario](f"{local}/{os.path.basename(directory)}", directory)
    except OSError as error:
        if error.errno == errno.ENODEV:
            sys.exit(MAPPING_REFUSED)
        raise
    sys.exit(0 if is_fresh else STALE)


main()
