"""qemu-io on a qcow2 image with `cache=none`. Each commit is a write with FUA to the next block."""

import os
import random
import subprocess
from collections.abc import Iterable
from pathlib import Path

from records import Records, paced

BLOCK = 16384
PROMPT = b"qemu-io> "


class Disk:
    def __init__(self, records: Records, directory: Path, *options: str) -> None:
        self.records = records
        command = ["qemu-io", "-f", "qcow2", "-t", "none", *options, str(directory / "image")]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, bufsize=0)
        self.reply()

    def reply(self) -> str:
        text = b""
        while not text.endswith(PROMPT):
            if not (more := os.read(self.process.stdout.fileno(), 4096)):
                raise OSError(f"qemu-io has exited: {text.decode()}")
            text += more
        return text.decode()

    def transfer(self, command: str, number: int) -> bool:
        self.process.stdin.write(f"{command} -P {number % 255 + 1} {number * BLOCK} {BLOCK}\n".encode())
        reply = self.reply()
        if "Pattern verification failed" in reply:
            self.records.missing(f"block {number} has other data")
        elif f"{BLOCK}/{BLOCK} bytes" in reply:
            return True
        else:
            self.records.error(reply)
        return False

    def check(self, numbers: Iterable[int]) -> bool:
        return all(self.transfer("read", number) for number in numbers)

    def close(self) -> None:
        self.process.communicate(b"quit\n")


def sample(acknowledged: int) -> list[int]:
    """The latest blocks, and some older ones."""
    numbers = range(1, acknowledged + 1)
    return [*numbers[-8:], *random.sample(numbers, min(8, acknowledged))]


def setup(records: Records, directory: Path) -> None:
    subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", directory / "image", "16G"], check=True)


def write(records: Records, directory: Path) -> None:
    disk = Disk(records, directory, "--aio=native")
    for step in paced(0.05):
        number = records.acknowledged() + 1
        if disk.transfer("write -f", number):
            records.acknowledge(number)
        if step % 10 == 0:
            disk.check(sample(records.acknowledged()))


def read(records: Records, directory: Path) -> None:
    """Reads beside the writer. That is safe for blocks acknowledged before the image is opened: they never move."""
    for _ in paced(1):
        numbers = sample(records.acknowledged())
        disk = Disk(records, directory, "--read-only", "--force-share")
        if disk.check(numbers):
            records.progress()
        disk.close()


def verify(records: Records, directory: Path) -> None:
    disk = Disk(records, directory, "--read-only")
    assert disk.check(range(1, records.acknowledged() + 1)), "a block cannot be read or has other data"
    disk.close()
    # Status 3 is for leaked clusters only, which qcow2 allows after a kill on any filesystem.
    assert subprocess.call(["qemu-img", "check", directory / "image"]) in (0, 3), "qemu-img finds corruption"
