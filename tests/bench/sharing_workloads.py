"""The workloads of tests/bench/sharing."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import mmap
import os
import random
import subprocess
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

MIB = 2**20
PAGES = [f"site/a{n % 4}/b{n % 12}/page{n}" for n in range(240)]
KEYS = [f"{n % 16:x}/key{n}" for n in range(160)]
SESSIONS = [f"sess_{n}" for n in range(100)]
LOGS = [f"out{n}" for n in range(6)]
IMAGES = [f"vm{n}" for n in range(4)]
TREES = [f"tree{n}" for n in range(16)]
TREE_FILES = [f"{tree}/{n // 2}/{n}" for tree in TREES for n in range(200)]


@dataclass
class Worker:
    # Unique among the eight processes.
    number: int
    node: int
    random: random.Random

    def version(self, size: int) -> bytes:
        return bytes([self.random.randrange(256)]) * size


# A process runs such a generator in the workload's directory on its node. It sets itself up until the first yield, and
# then yields after each operation: False if there was nothing to do.
Steps = Iterator[bool]


def all_nodes(count: int) -> range:
    return range(count)


def last_node(count: int) -> range:
    return range(count - 1, count)


def other_nodes(count: int) -> range:
    return range(max(1, count - 1))


@dataclass
class Role:
    run: Callable[[Worker], Steps]
    name: str = ""
    processes: int = 8
    nodes: Callable[[int], range] = all_nodes
    pause_ms: float = 5


@dataclass
class Workload:
    prepare: Callable[[], None]
    roles: list[Role]
    # Checks the result. It gets the number of operations of each process.
    check: Callable[[list[int]], None] | None = None


def put(path: str, data: bytes, sync: bool = False) -> None:
    file = os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY)
    assert os.write(file, data) == len(data)
    if sync:
        os.fsync(file)
    os.close(file)


def get(path: str) -> bytes:
    file = os.open(path, os.O_RDONLY)
    data = os.read(file, os.fstat(file).st_size)
    os.close(file)
    return data


def check_whole(data: bytes, size: int) -> None:
    assert data == data[:1] * size and len(data) == size, f"{len(data)} bytes are no version of {size} bytes"


def check_equal(found: object, expected: object) -> None:
    assert found == expected, f"found {found}, expected {expected}"


def make(directories: str = "", files: Iterable[str] = (), size: int = 0) -> None:
    for path in directories.split():
        os.makedirs(path, exist_ok=True)
    for path in files:
        Path(path).parent.mkdir(parents=True, exist_ok=True)
        put(path, bytes(size))


def make_sparse(size: int, *paths: str) -> None:
    for path in paths:
        put(path, b"")
        os.truncate(path, size)


def make_large_directory() -> None:
    if not os.path.exists("../large"):
        make(files=[f"../large/{n}" for n in range(10000)])


def serve(worker: Worker) -> Steps:
    for page in PAGES:
        get(page)
    while True:
        yield True
        check_whole(get(worker.random.choice(PAGES)), 12000)


def deploy(worker: Worker) -> Steps:
    while True:
        yield True
        page = worker.random.choice(PAGES)
        put(f"{page}.new", worker.version(12000))
        os.rename(f"{page}.new", page)


def session(worker: Worker) -> Steps:
    """As PHP's files handler behind a load balancer without affinity. One request in 20 starts a session."""
    for i in itertools.count():
        yield True
        path = worker.random.choice(SESSIONS) if i % 20 else f"sess_{worker.number}_{i}"
        file = os.open(path, os.O_CREAT | os.O_RDWR)
        fcntl.flock(file, fcntl.LOCK_EX)
        check_whole(os.pread(file, os.fstat(file).st_size, 0), 500 if i % 20 else 0)
        os.pwrite(file, worker.version(500), 0)
        os.close(file)


def append(worker: Worker, path: str = "log") -> Steps:
    file = os.open(path, os.O_WRONLY | os.O_APPEND)
    while True:
        yield True
        os.write(file, worker.version(200))


def append_to_own_log(worker: Worker) -> Steps:
    return append(worker, LOGS[worker.number])


def tail(_: Worker) -> Steps:
    file, offset = os.open("log", os.O_RDONLY), 0
    while True:
        yield True
        # On ext4, the size can end within an append that is in progress.
        data = os.pread(file, (os.fstat(file).st_size - offset) // 200 * 200, offset)
        for start in range(0, len(data), 200):
            check_whole(data[start : start + 200], 200)
        offset += len(data)


def deliver(worker: Worker, box: str = ".") -> Steps:
    for i in itertools.count():
        yield True
        put(f"{box}/tmp/{worker.number}.{i}", worker.version(9000), sync=True)
        os.rename(f"{box}/tmp/{worker.number}.{i}", f"{box}/new/{worker.number}.{i}")


def deliver_locally(worker: Worker) -> Steps:
    make(f"node{worker.node}/tmp node{worker.node}/new")
    return deliver(worker, f"node{worker.node}")


def consume(_: Worker) -> Steps:
    yield True
    while True:
        names = os.listdir("new")
        for name in names:
            check_whole(get(f"new/{name}"), 9000)
            os.unlink(f"new/{name}")
            yield True
        if not names:
            yield False


def work_off(worker: Worker) -> Steps:
    """Submits a job, and claims, reads and removes one of those that wait."""
    claimed = f"claimed/{worker.number}"
    for i in itertools.count():
        yield True
        put(f"tmp/{worker.number}.{i}", worker.version(500))
        os.rename(f"tmp/{worker.number}.{i}", f"todo/{worker.number}.{i}")
        while True:
            with contextlib.suppress(FileNotFoundError):
                os.rename(f"todo/{worker.random.choice(os.listdir('todo'))}", claimed)
                break
        check_whole(get(claimed), 500)
        os.unlink(claimed)


def move(worker: Worker) -> Steps:
    for n in range(20):
        put(f"0/{worker.number}.{n}", b"")
    for i in itertools.count():
        yield True
        name, source = f"{worker.number}.{i % 20}", i // 20 % 2
        os.rename(f"{source}/{name}", f"{1 - source}/{name}")


def upload(worker: Worker) -> Steps:
    while True:
        yield True
        put(f"../large/{worker.random.getrandbits(64):x}", worker.version(16000))


def cache(worker: Worker) -> Steps:
    """One request in ten renews its entry."""
    for key in KEYS:
        get(key)
    while True:
        yield True
        key = worker.random.choice(KEYS)
        check_whole(get(key), 2000)
        if worker.random.random() < 0.1:
            put(f"{key}.{worker.number}", worker.version(2000))
            os.rename(f"{key}.{worker.number}", key)


def count(_: Worker) -> Steps:
    while True:
        yield True
        file = os.open("counter", os.O_RDWR)
        fcntl.flock(file, fcntl.LOCK_EX)
        os.pwrite(file, (int.from_bytes(os.pread(file, 8, 0), "big") + 1).to_bytes(8, "big"), 0)
        os.close(file)


def rank(worker: Worker, flags: int = 0) -> Steps:
    """Writes its 8 MiB of one file in pieces of 16 KiB, and syncs after each MiB."""
    file, piece = os.open("result", os.O_WRONLY | flags), mmap.mmap(-1, 16384)
    piece.write(bytes([worker.number + 1]) * 16384)
    for i in itertools.count():
        yield True
        os.pwrite(file, piece, worker.number * 8 * MIB + i % 512 * 16384)
        if i % 64 == 63:
            os.fdatasync(file)


def check_ranks(done: list[int]) -> None:
    with open("result", "rb") as file:
        for number, pieces in enumerate(done):
            size = min(pieces, 512) * 16384
            assert os.pread(file.fileno(), size, number * 8 * MIB) == bytes([number + 1]) * size, f"rank {number}"


def list_long(_: Worker) -> Steps:
    sizes = dict.fromkeys(LOGS, 0)
    while True:
        yield True
        for name in os.listdir("."):
            before, sizes[name] = sizes[name], os.lstat(name).st_size
            assert before <= sizes[name], f"{name} has shrunk"


def scratch(worker: Worker) -> Steps:
    os.makedirs(f"node{worker.node}", exist_ok=True)
    stem = f"node{worker.node}/{worker.number}"
    for i in itertools.count():
        yield True
        put(f"{stem}.part", worker.version(9000))
        os.rename(f"{stem}.part", f"{stem}.{i % 20}")


def guest(worker: Worker) -> Steps:
    """One of the two queues of a virtual machine: random direct writes into a thin image, and a flush after eight."""
    file, piece = os.open(f"vm{worker.number % 4}", os.O_RDWR | os.O_DIRECT), mmap.mmap(-1, 16384)
    for i in itertools.count():
        yield True
        os.pwrite(file, piece, worker.random.randrange(4096) * 16384)
        if i % 8 == 7:
            os.fdatasync(file)


def overwrite(worker: Worker) -> Steps:
    """One of the threads that write the image of their node directly, as QEMU's do by default."""
    file, piece = os.open(f"vm{worker.node}", os.O_RDWR | os.O_DIRECT), mmap.mmap(-1, 16384)
    while True:
        yield True
        os.pwrite(file, piece, worker.random.randrange(1024) * 16384)


def serve_after_trees(worker: Worker) -> Steps:
    """Has read the former releases of a site, and now serves the current one."""
    for path in TREE_FILES:
        get(path)
    return serve(worker)


def change_trees(_: Worker, command: str) -> Steps:
    for tree in TREES:
        yield True
        subprocess.run(command.format(tree).split(), check=True)
    raise AssertionError("all trees are used up: lower --seconds, or raise --think")


def make_releases() -> None:
    make(files=TREE_FILES, size=6000)
    make(files=PAGES, size=12000)


def tree_workload(command: str) -> Workload:
    change = Role(partial(change_trees, command=command), "change", 1, last_node, 200)
    return Workload(make_releases, [change, Role(serve_after_trees, "serve", 3, other_nodes)])


DEFAULT_WORKLOADS = {
    "web-deploy": Workload(
        partial(make, files=PAGES, size=12000),
        [Role(serve, "serve", 7, other_nodes), Role(deploy, "deploy", 1, last_node, 10)],
    ),
    "sessions": Workload(partial(make, files=SESSIONS, size=500), [Role(session)]),
    "log": Workload(
        partial(make, files=["log"]),
        [Role(append, "append", 7), Role(tail, "tail", 1, last_node, 20)],
        lambda done: check_equal(len(get("log")), 200 * sum(done[:7])),
    ),
    "spool": Workload(
        partial(make, "tmp new"),
        [Role(deliver, "deliver", 7, other_nodes), Role(consume, "consume", 1, last_node, 0)],
        lambda done: check_equal(len(os.listdir("new")), sum(done[:7]) - done[7]),
    ),
    "queue": Workload(
        partial(make, "tmp claimed", [f"todo/{n}" for n in range(24)], 500),
        [Role(work_off, pause_ms=15)],
        lambda _: check_equal(len(os.listdir("todo")), 24),
    ),
    "renames": Workload(
        partial(make, "0 1"), [Role(move)], lambda _: check_equal(len(os.listdir("0") + os.listdir("1")), 160)
    ),
    "uploads": Workload(make_large_directory, [Role(upload)]),
    "cache": Workload(partial(make, files=KEYS, size=2000), [Role(cache)]),
    "counter": Workload(
        partial(make, files=["counter"], size=8),
        [Role(count)],
        lambda done: check_equal(int.from_bytes(get("counter"), "big"), sum(done)),
    ),
    "ranks": Workload(partial(make_sparse, 64 * MIB, "result"), [Role(rank)], check_ranks),
    "ranks-direct": Workload(
        partial(make_sparse, 64 * MIB, "result"), [Role(partial(rank, flags=os.O_DIRECT))], check_ranks
    ),
    "watch": Workload(
        partial(make, files=LOGS),
        [Role(append_to_own_log, "append", 6, other_nodes), Role(list_long, "ls-l", 2, last_node, 10)],
        lambda done: check_equal([len(get(name)) for name in LOGS], [200 * n for n in done[:6]]),
    ),
    "own-directories": Workload(make, [Role(scratch)]),
    "own-maildirs": Workload(make, [Role(deliver_locally)]),
    "vm-images": Workload(partial(make_sparse, 1024 * MIB, *IMAGES), [Role(guest)]),
}

# Long pauses or none set these apart, so they are no part of the mean of the others.
WORKLOADS = DEFAULT_WORKLOADS | {
    "tree-rm": tree_workload("rm -r {0}"),
    "tree-cp": tree_workload("cp -al {0} {0}.copy"),
    "tree-chown": tree_workload("chown -R 7 {0}"),
    "threads": Workload(partial(make, files=IMAGES, size=16 * MIB), [Role(overwrite, pause_ms=0)]),
}
