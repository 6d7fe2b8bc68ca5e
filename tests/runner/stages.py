"""The stages of a run, with their logs, times and results."""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from results import FAILED, PASSED, Result, counts_line

PROGRESS_SECONDS = 30


class Stop(Exception):
    """A failure after which the remaining stages do not run."""


def clock(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def cpu_of_children() -> float:
    times = os.times()
    return times.children_user + times.children_system


@dataclass
class Stage:
    name: str
    log: Path
    start: float
    wall: float = 0.0
    cpu: float = 0.0
    results: list[Result] = field(default_factory=list)

    def call(self, command: Sequence[str | Path], env: dict[str, str] | None = None) -> int:
        """Runs a command with its output in the log, and returns its exit status. Prints the output of a failure."""
        with open(self.log, "ab") as log:
            start = log.tell()
            process = subprocess.Popen(command, env=env, stdout=log, stderr=log)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        self.cpu += usage.ru_utime + usage.ru_stime
        if process.returncode != 0:
            lines = self.log.read_bytes()[start:].decode(errors="replace").splitlines()
            print("\n".join(line for line in lines if not line.lstrip().startswith(("PASS [", "Compiling "))))
        return process.returncode

    def check(self, name: str, command: Sequence[str | Path]) -> None:
        """Runs a command that counts as one test."""
        status = self.call(command)
        self.record(name, f"exit status {status}; the output is above" if status else "")

    def require(self, command: Sequence[str | Path]) -> None:
        """Runs a command that is no test, but that the later stages need."""
        if status := self.call(command):
            raise subprocess.CalledProcessError(status, " ".join(map(str, command)))

    def record(self, name: str, failure: str) -> None:
        self.results.append(Result(self.name, name, FAILED if failure else PASSED, detail=failure))

    def stop_if_failed(self) -> None:
        if any(result.outcome == FAILED for result in self.results):
            raise Stop

    def last_line(self) -> str:
        return self.log.read_text(errors="replace").strip().rpartition("\n")[2].strip()[:150]


class Stages:
    def __init__(self, logs: Path) -> None:
        logs.mkdir(parents=True, exist_ok=True)
        self.logs = logs
        self.started = time.monotonic()
        # A process inherits these times across exec.
        self.cpu_before = cpu_of_children()
        self.all: list[Stage] = []

    def now(self) -> float:
        return time.monotonic() - self.started

    def results(self) -> list[Result]:
        return [result for stage in self.all for result in stage.results]

    def say(self, stage: Stage, text: str) -> None:
        # One write, because stages run concurrently.
        print(f"[{clock(self.now()):>5}] {stage.name}: {text}\n", end="")

    @contextlib.contextmanager
    def stage(self, name: str) -> Iterator[Stage]:
        """A stage that can run beside others. Its CPU time is that of its calls."""
        stage, ended = Stage(name, self.logs / f"{name}.log", self.now()), threading.Event()
        stage.log.write_text("")
        self.all.append(stage)
        self.say(stage, f"started; log in {os.path.relpath(stage.log)}")

        def show_progress() -> None:
            while not ended.wait(PROGRESS_SECONDS):
                self.say(stage, stage.last_line() or "running")

        threading.Thread(target=show_progress, daemon=True).start()
        try:
            yield stage
        except (OSError, subprocess.CalledProcessError) as error:
            stage.record("not completed", str(error))
            raise Stop from error
        finally:
            ended.set()
            stage.wall = self.now() - stage.start

    @contextlib.contextmanager
    def gate(self, name: str) -> Iterator[Stage]:
        """A stage that runs alone, and whose failure stops the run."""
        before = cpu_of_children()
        with self.stage(name) as stage:
            yield stage
        stage.cpu = cpu_of_children() - before
        stage.stop_if_failed()

    def table(self) -> str:
        rows = [("stage", "start", "wall", "CPU", "")]
        for it in self.all:
            counts = counts_line(it.results) if it.results else ""
            rows.append((it.name, clock(it.start), clock(it.wall), clock(it.cpu), counts))
        rows.append(("total", "", clock(self.now()), clock(cpu_of_children() - self.cpu_before), ""))
        width = max(len(row[0]) for row in rows)
        return "\n".join("{:{width}}{:>7}{:>7}{:>7}  {}".format(*row, width=width).rstrip() for row in rows)
