"""File lock scenarios on two nodes. Arguments: scenario, the two mount points, the second node's daemon, lunfs."""

import errno
import fcntl
import json
import multiprocessing
import os
import re
import resource
import signal
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any

SCENARIO, A, B, DAEMON_B, LUNFS = sys.argv[1:]
SH, EX, UN = fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK
CALLS = ("flock", "posix", "ofd")
PATIENCE = 60
FLOCK = "hhqqi4x"


def lock(fd: int, call: str, kind: int, wait: bool = True, start: int = 0, length: int = 0) -> None:
    if call == "flock":
        operation = {SH: fcntl.LOCK_SH, EX: fcntl.LOCK_EX, UN: fcntl.LOCK_UN}[kind]
        fcntl.flock(fd, operation | (0 if wait else fcntl.LOCK_NB))
        return
    commands = {"posix": (fcntl.F_SETLK, fcntl.F_SETLKW), "ofd": (fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW)}
    fcntl.fcntl(fd, commands[call][wait], struct.pack(FLOCK, kind, 0, start, length, 0))


def try_lock(fd: int, call: str, kind: int) -> bool:
    try:
        lock(fd, call, kind, wait=False)
    except BlockingIOError:
        return False
    return True


def held_at(fd: int, byte: int) -> int:
    """The kind of lock that other owners hold on a byte."""
    return struct.unpack(FLOCK, fcntl.fcntl(fd, fcntl.F_OFD_GETLK, struct.pack(FLOCK, EX, 0, byte, 1, 0)))[0]


def opened(root: str, name: str) -> int:
    return os.open(f"{root}/{name}", os.O_RDWR | os.O_CREAT)


def until(what: str, condition: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < end, f"timed out: {what}"
        time.sleep(0.02)


def listed(root: str) -> list[dict[str, Any]]:
    return json.loads(subprocess.check_output([LUNFS, "locks", "--json", root]))["files"]


def until_waiting(root: str, pid: int) -> None:
    until("the request waits", lambda: any(entry["process"] == pid and entry["waits"] for entry in listed(root)))


def alarm(*_: object) -> None:
    raise TimeoutError


@contextmanager
def timeout(seconds: float) -> Iterator[None]:
    signal.signal(signal.SIGALRM, alarm)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


class Child:
    """A process that opens a file and runs `work` on it. It keeps the file open until `end`."""

    def __init__(self, root: str, name: str, work: Callable[[int], Any]) -> None:
        def run(pipe: Connection) -> None:
            for fd in os.listdir("/proc/self/fd"):
                if os.path.realpath(f"/proc/self/fd/{fd}").startswith((A, B)):
                    os.close(int(fd))
            pipe.send(work(opened(root, name)))
            signal.pause()

        self.pipe, theirs = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("fork").Process(target=run, args=(theirs,), daemon=True)
        self.process.start()
        self.pid = self.process.pid or 0
        theirs.close()

    def result(self, what: str) -> Any:
        assert self.pipe.poll(PATIENCE), f"timed out: {what}"
        return self.pipe.recv()

    def end(self) -> None:
        self.process.kill()
        self.process.join()


def locker(root: str, name: str, call: str, kind: int, wait: bool = True) -> Child:
    return Child(root, name, lambda fd: lock(fd, call, kind, wait))


def interrupt_after_grant(name: str, fd: int, call: str, kind: int, start: int = 0, length: int = 0) -> None:
    """A masters the lock and grants it, but cannot get the file's size from B, which is paused."""
    with open(f"{B}/{name}", "ab") as file:
        file.write(b"x")
    os.kill(int(DAEMON_B), signal.SIGSTOP)
    try:
        until("the daemon stops", lambda: all(state == "T" for state in thread_states(DAEMON_B)))
        with timeout(0.1):
            lock(fd, call, kind, True, start, length)
        raise AssertionError("the request was not interrupted")
    except TimeoutError:
        pass
    finally:
        os.kill(int(DAEMON_B), signal.SIGCONT)


def thread_states(pid: str) -> Iterator[str]:
    for thread in os.listdir(f"/proc/{pid}/task"):
        with open(f"/proc/{pid}/task/{thread}/stat") as stat:
            yield stat.read().rpartition(") ")[2][0]


def interrupted() -> None:
    fd, master = opened(A, "flock"), opened(A, "flock")
    lock(master, "flock", EX)
    lock(master, "flock", UN)
    interrupt_after_grant("flock", fd, "flock", EX)
    assert try_lock(opened(B, "flock"), "flock", EX), "an interrupted flock kept the lock"
    # The creator masters the inode's glock, so the paused node cannot even confirm that A's request is cancelled.
    opened(B, "mastered-by-b")
    fd = opened(A, "mastered-by-b")
    lock(fd, "posix", SH, True, 0, 1)
    interrupt_after_grant("mastered-by-b", fd, "posix", EX, 1, 1)
    for call in "posix", "ofd":
        fd, observer = opened(A, call), opened(B, call)
        lock(fd, call, SH, True, 0, 2)
        lock(fd, call, EX, True, 3, 1)
        for kind in EX, SH:
            interrupt_after_grant(call, fd, call, kind, 1, 4)
            held = [held_at(observer, byte) for byte in range(6)]
            assert held == [SH, SH, UN, EX, UN, UN], f"{call}: an interrupted request changed the locks: {held}"
        lock(fd, call, SH, True, 1, 4)
        assert [held_at(observer, byte) for byte in range(6)] == [SH] * 5 + [UN]


def timeouts() -> None:
    """Processes give up at all stages of their requests, and sometimes remove the lock file."""

    def work(root: str, call: str) -> Callable[[int], None]:
        def run(_: int) -> None:
            for turn in range(60):
                fd = opened(root, call)
                try:
                    with timeout(0.0002 * (1 + turn % 25)):
                        lock(fd, call, SH if turn % 4 == 0 else EX)
                    os.write(fd, b"x")
                    if turn % 3 == 0:
                        os.unlink(f"{root}/{call}")
                except (TimeoutError, FileNotFoundError):
                    pass
                os.close(fd)

        return run

    for call in CALLS:
        workers = [Child(root, "unused", work(root, call)) for root in (A, B) * 2]
        for worker in workers:
            worker.result("a worker ends")
        until(f"{call}: the locks of closed files are released", lambda: not listed(A) and not listed(B))


def starvation() -> None:
    """Each reader unlocks only when the next has its lock, or has waited for a while."""

    def relay(call: str, wait: bool, grants: Any) -> Callable[[int], None]:
        def run(fd: int) -> None:
            while True:
                if wait:
                    lock(fd, call, SH)
                elif not try_lock(fd, call, SH):
                    continue
                with grants.get_lock():
                    grants.value += 1
                    own = grants.value
                end = time.monotonic() + 0.1
                while grants.value == own and time.monotonic() < end:
                    time.sleep(0.002)
                lock(fd, call, UN)

        return run

    for call in CALLS:
        for wait in True, False:
            name, grants = f"{call}-{wait}", multiprocessing.Value("i", 0)
            readers = [Child(root, name, relay(call, wait, grants)) for root in (A, B) * 2]
            until("the readers run", lambda grants=grants: grants.value > 20)
            writer = locker(B, name, call, EX)
            writer.result(f"{name}: the writer gets the lock")
            for child in [writer, *readers]:
                child.end()


def nested() -> None:
    """A holder needs further shared locks, for itself and for other processes, while a writer waits for it."""
    for call in CALLS:
        outer = opened(A, call)
        lock(outer, call, SH)
        writer = locker(A, call, call, EX)
        until_waiting(A, writer.pid)
        inner = opened(A, call)
        with timeout(PATIENCE):
            lock(inner, call, SH)
        others = [locker(root, call, call, SH, wait) for root in (A, B) for wait in (True, False)]
        for other in others:
            other.result(f"{call}: a reader passes the writer")
            other.end()
        os.close(inner)
        os.close(outer)
        writer.result(f"{call}: the writer gets the lock")
        writer.end()


def downgrade() -> None:
    for call in CALLS:
        fd = opened(A, call)
        lock(fd, call, EX)
        writer = locker(B, call, call, EX)
        until_waiting(B, writer.pid)
        assert try_lock(fd, call, SH), f"{call}: a waiting writer took the lock during a downgrade"
        os.close(fd)
        writer.result(f"{call}: the writer gets the lock")
        writer.end()


def local_waiters() -> None:
    def order_of_grants(name: str, hold_seconds: float) -> list[str]:
        """Two processes on A wait, and one on B that has come between them."""

        def work(fd: int) -> float:
            lock(fd, "flock", EX)
            granted = time.monotonic()
            time.sleep(hold_seconds)
            lock(fd, "flock", UN)
            return granted

        holder = opened(B, name)
        lock(holder, "flock", EX)
        waiters = []
        for root in A, B, A:
            waiters.append((root, Child(root, name, work)))
            until_waiting(root, waiters[-1][1].pid)
        lock(holder, "flock", UN)
        grants = sorted((child.result("each waiter gets the lock"), root) for root, child in waiters)
        for _, child in waiters:
            child.end()
        os.close(holder)
        return [root for _, root in grants]

    # On a busy machine, the turn can end before the first holder has unlocked.
    until("a node serves its waiters together", lambda: order_of_grants("short", 0) == [A, A, B])
    assert order_of_grants("long", 0.1) == [A, B, A], "a node has kept the lock beyond its turn"


def relocking() -> None:
    """One process on each node locks again at once, and appends the name of its node under the lock."""

    def work(fd: int, letter: bytes) -> None:
        for _ in range(400):
            lock(fd, "flock", EX)
            os.pwrite(fd, letter, os.fstat(fd).st_size)
            lock(fd, "flock", UN)

    def has_turns() -> bool:
        holder = opened(A, "order")
        lock(holder, "flock", EX)
        os.ftruncate(holder, 0)
        children = [Child(A, "order", lambda fd: work(fd, b"a")), Child(B, "order", lambda fd: work(fd, b"b"))]
        for root, child in zip((A, B), children, strict=True):
            until_waiting(root, child.pid)
        lock(holder, "flock", UN)
        for child in children:
            child.result("each process gets the lock")
            child.end()
        order = os.pread(holder, 1000, 0)
        os.close(holder)
        assert (order.count(b"a"), order.count(b"b")) == (400, 400), order
        return 2 <= order.count(b"ab") < 100

    # On a busy machine, a process can be too slow to count as locking again at once.
    until("the nodes take turns of several locks", has_turns)


def close_while_waiting() -> None:
    holder = locker(B, "file", "posix", EX)
    holder.result("the first lock")
    fd, results = opened(A, "file"), []

    def wait() -> None:
        try:
            lock(fd, "posix", EX)
            results.append("locked")
        except OSError as error:
            results.append(errno.errorcode.get(error.errno or 0, str(error.errno)))

    thread = threading.Thread(target=wait, daemon=True)
    thread.start()
    until_waiting(A, os.getpid())
    os.close(opened(A, "file"))
    holder.end()
    thread.join(PATIENCE)
    assert results == ["locked"], results
    assert held_at(opened(B, "file"), 0) == EX


def reopened() -> None:
    """A new open file description often gets the kernel's lock owner of the one that was just closed."""
    for call in "flock", "ofd":
        other = opened(A, call)
        for turn in range(300):
            fd = opened(A, call)
            lock(fd, call, EX, True, turn % 2, 1)
            if call == "flock":
                assert not try_lock(other, call, SH), "the release of the previous description ended the lock"
            else:
                assert held_at(other, 1 - turn % 2) == UN, "the lock of the previous description was inherited"
            os.close(fd)


@contextmanager
def stopped_peer() -> Iterator[None]:
    def is_stopped() -> bool:
        with open(f"/proc/{DAEMON_B}/stat") as state:
            return ") T " in state.read()

    os.kill(int(DAEMON_B), signal.SIGSTOP)
    try:
        until("the peer has stopped", is_stopped)
        yield
        assert is_stopped(), "the locks have waited until the peer was replaced"
    finally:
        os.kill(int(DAEMON_B), signal.SIGCONT)


def cached() -> None:
    # The first user of a lock is its master.
    peer, own, second = opened(B, "file"), opened(A, "file"), opened(A, "file")
    for last, wanted in (EX, EX), (EX, SH), (SH, EX):
        for one, other in (peer, own), (own, peer):
            lock(one, "flock", last)
            lock(one, "flock", UN)
            assert try_lock(other, "flock", wanted), "a cached lock was in the way"
            assert not try_lock(one, "flock", EX)
            lock(other, "flock", UN)

    lock(own, "flock", EX)
    lock(own, "flock", SH)
    assert try_lock(peer, "flock", SH), "the cached mode was in the way"
    lock(peer, "flock", UN)
    lock(own, "flock", EX)
    with stopped_peer():
        for kind in EX, SH, EX:
            lock(own, "flock", UN)
            lock(own, "flock", kind)

    lock(own, "flock", SH)
    lock(peer, "flock", SH)
    with stopped_peer():
        assert not try_lock(second, "flock", EX)


def on_network_of_b(command: str) -> str:
    return subprocess.check_output(["nsenter", "--net", f"--target={DAEMON_B}", *command.split()], text=True)


def crowd() -> None:
    count = 1000
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
    threading.stack_size(128 << 10)

    def use(fd: int) -> None:
        lock(fd, "flock", SH)
        os.close(fd)

    def received_bytes() -> int:
        return sum(map(int, re.findall(r"bytes_received:(\d+)", on_network_of_b("ss --tcp --info --numeric"))))

    holder = opened(B, "file")
    lock(holder, "flock", EX)
    files = [opened(A, "file") for _ in range(count)]
    with ThreadPoolExecutor(count) as pool:
        before = received_bytes()
        waiters = [pool.submit(use, fd) for fd in files]
        assert not any(waiter.done() for waiter in waiters)
        os.close(holder)
        for waiter in waiters:
            waiter.result(PATIENCE)
    assert received_bytes() - before < 16 * count, received_bytes() - before


def restart() -> None:
    peer, own = opened(B, "file"), opened(A, "file")
    lock(peer, "ofd", EX, True, 1 << 30, 1)
    for byte in range(0, 20_000, 2):
        lock(own, "ofd", EX, True, byte, 1)
    # Each packet takes 1 ms. Not every kernel has netem.
    on_network_of_b("tc qdisc add dev eth0 root tbf rate 100mbit mpu 12500 burst 128k limit 8m")
    subprocess.check_call([LUNFS, "restart", A])
    assert all(held_at(peer, byte) == (UN if byte % 2 else EX) for byte in range(0, 20_000, 99))


globals()[SCENARIO]()
