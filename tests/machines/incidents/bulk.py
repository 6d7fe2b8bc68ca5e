"""Jobs that change thousands of files, and then sync."""

from __future__ import annotations

import itertools
import shlex

from machine import Machine
from shell import read, within
from volume import ARCHIVE, CONTENT
from workload import Program

UNPACK = "mkdir -p $M/unpacked && tar -C $M/unpacked -xvf $ARCHIVE"
REMOVE = "rm -rfv $M/unpacked"
# It reads one file in a hundred, because each costs a request to the disk.
IS_UNPACKED = f"""[ $(find $M/unpacked -type f -size {len(CONTENT)}c | wc -l) = $FILES ] &&
    tar -C $M/unpacked -df $ARCHIVE $(tar -tf $ARCHIVE | sed -n 1~100p)"""
# The preparation, the job and the check of its result. The job prints a line for each file, and can be repeated.
JOBS = {
    "chmod": (":", "chmod -Rv $MODE $M/tree", "[ $(find $M/tree -type f -perm $MODE | wc -l) = $FILES ]"),
    "unpack": (REMOVE, UNPACK, IS_UNPACKED),
    "remove": (f"[ -d $M/unpacked ] || {{ {UNPACK}; }}", REMOVE, "[ -d $M/tree ] && [ ! -e $M/unpacked ]"),
}
MODES = itertools.cycle(range(0o700, 0o1000))
# A job that takes longer counts as hung.
TIMEOUT_S = 900


class Bulk(Program):
    """Until it has succeeded, it is started again like any other program."""

    def __init__(self, machine: Machine, kind: str, files: int) -> None:
        variables = f"ARCHIVE={machine.work / ARCHIVE} FILES={files} MODE={next(MODES):o}"
        self.preparation, job, self.check = (f"{variables}; {script}" for script in JOBS[kind])
        self.files = files
        self.progress = machine.dir / "bulk-progress"
        self.success = machine.dir / "bulk-success"
        # A failed job syncs too. Otherwise its repetition would be the first to sync, and get the error for the loss.
        script = f"{{ {job}; }} >>{self.progress}; status=$?; lunfs sync $M && [ $status = 0 ] && touch {self.success}"
        super().__init__(machine, kind, f"sh -c {shlex.quote(script)}")

    def prepare(self) -> None:
        self.machine.must(self.preparation, TIMEOUT_S)
        self.success.unlink(missing_ok=True)
        self.progress.write_text("")
        self.log.write_text("")

    def start(self) -> None:
        if not self.has_succeeded():
            super().start()

    def has_succeeded(self) -> bool:
        return self.success.exists()

    def has_died(self) -> bool:
        return super().has_died() and not self.has_succeeded()

    def works(self, since: float) -> bool:
        return self.is_running() or self.has_succeeded()

    def wait(self) -> bool:
        """Waits for its end. Returns whether it has succeeded."""
        within(TIMEOUT_S, lambda: self.has_succeeded() or not self.works(0), 0.05)
        return self.has_succeeded()

    def run_until(self, percent: int) -> None:
        """Starts it, and returns when it has changed that share of the files. At 100 it has also synced."""
        self.start()
        if percent == 100:
            assert self.wait(), f"{self} has not succeeded: {self.errors()}"
            return
        changed = 0
        with self.progress.open("rb") as lines:

            def has_arrived() -> bool:
                nonlocal changed
                changed += lines.read().count(b"\n")
                return changed * 100 >= self.files * percent

            within(TIMEOUT_S, lambda: has_arrived() or not self.is_running(), 0.02)
            assert has_arrived(), f"{self} has changed only {changed} files: {self.errors()}"

    def errors(self) -> list[str]:
        return read(self.log).splitlines()[:3]

    def is_complete(self) -> bool:
        """Whether the volume has its result."""
        return self.machine.run(self.check, TIMEOUT_S)[0] == 0
