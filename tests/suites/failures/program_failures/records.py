"""The records that the oracles use. They are files outside the volume, which `records.rs` reads."""

import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path


def append(path: Path, line: str) -> None:
    with open(path, "a") as file:
        file.write(line + "\n")


def size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


@dataclass(frozen=True)
class Records:
    """The records as one program writes them. The programs of a workload share its commits, numbered from 1."""

    folder: Path
    workload: str
    program: str

    def acknowledged(self) -> int:
        """Every commit up to this number has been acknowledged. A writer repeats a commit until it succeeds."""
        return size(self.folder / f"{self.workload}.commits")

    def acknowledge(self, number: int) -> None:
        # The count is the size of the file, so it is read atomically and a late acknowledgement cannot lower it.
        descriptor = os.open(self.folder / f"{self.workload}.commits", os.O_WRONLY | os.O_CREAT)
        os.pwrite(descriptor, b".", number - 1)
        os.close(descriptor)
        self.progress()

    def compare(self, acknowledged: int, found: int) -> None:
        """Judges a successful query. `acknowledged` must have been read before the query started."""
        if found != acknowledged:
            self.missing(f"a query found {found} of the first {acknowledged}")

    def missing(self, detail: str) -> None:
        append(self.folder / "violations", f"{self.program}: acknowledged commits are missing: {detail}")
        self.note(f"commits are missing: {detail}")

    def progress(self) -> None:
        append(self.folder / f"{self.program}.progress", "")

    def error(self, detail: object) -> None:
        """Records that the program has seen an error, which allows the supervisor to restart it."""
        append(self.folder / f"{self.program}.errors", "")
        self.note(f"error: {detail}")

    def note(self, text: str) -> None:
        append(self.folder / "timeline", f"{time.time() % 10000:9.3f} {self.program}: {' '.join(text.split())}")

    def switch(self, name: str) -> bool:
        """Whether the test has set this switch."""
        return (self.folder / f"{name}.switch").exists()


def paced(interval: float, seconds: float = float("inf")) -> Iterator[int]:
    """Counts from 0 for the given time, with a pause between two steps."""
    step, end = 0, time.monotonic() + seconds
    while time.monotonic() < end:
        yield step
        step += 1
        time.sleep(interval)
