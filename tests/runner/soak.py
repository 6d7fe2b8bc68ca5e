"""Records the result of each slice of the soak and the code that it has covered, so that a later run skips it."""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path

from programs import Batch
from results import FAILED, PASSED, SKIPPED, counts_line
from slices import LIMIT_SECONDS, Slice
from stages import Stage, clock

UNFINISHED = "unfinished"
OUTDATED = "outdated"
# How many changed paths a row names.
CHANGES_SHOWN = 3


@dataclass
class Record:
    commit: str
    seed: int
    started: str
    counts: dict[str, int]
    # The digest of each file or folder that the slice depends on.
    code: dict[str, str]
    state: str = UNFINISHED
    seconds: float = 0.0
    tests: str = ""


class Soak:
    def __init__(self, folder: Path, slices: list[Slice], digests: Callable[[Batch], dict[str, str]]) -> None:
        self.folder, self.slices = folder, slices
        self.code = {part.name: digests(part.batch) for part in slices}
        self.given_seed = os.environ.get("LUNFS_FIRST_SEED")
        describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
        self.commit = subprocess.run(describe, capture_output=True, text=True, check=False).stdout.strip()

    def path(self, part: Slice) -> Path:
        return self.folder / f"{part.name}.json"

    def read(self, part: Slice) -> Record | None:
        try:
            return Record(**json.loads(self.path(part).read_text()))
        except (FileNotFoundError, ValueError, TypeError):
            return None

    def write(self, part: Slice, record: Record) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        self.path(part).write_text(json.dumps(asdict(record), indent=2) + "\n")

    def changes(self, part: Slice, record: Record) -> list[str]:
        """The paths of the slice that differ from those of its recorded run."""
        code = self.code[part.name]
        return sorted(path for path in code.keys() | record.code.keys() if code.get(path) != record.code.get(path))

    def has_passed(self, part: Slice) -> bool:
        record = self.read(part)
        return record is not None and record.state == PASSED and not self.changes(part, record)

    def pending(self) -> list[Slice]:
        return [part for part in self.slices if not self.has_passed(part)]

    def named(self, names: list[str]) -> list[Slice]:
        """The slices of `names`, or none if one of the names is neither a subject nor a slice."""
        if not all(any(part.is_called(name) for part in self.slices) for name in names):
            return []
        return [part for part in self.slices if any(part.is_called(name) for name in names)]

    def reset(self) -> None:
        if self.folder.exists():
            shutil.rmtree(self.folder)

    def run(self, parts: list[Slice], test: Callable[[Batch], Stage]) -> None:
        # After an interruption, the slices that this run has not reached are pending.
        for part in filter(self.has_passed, parts):
            self.path(part).unlink()
        for part in parts:
            # A fresh seed would hide the failure or hang of the last attempt.
            last = self.read(part)
            seed = int(self.given_seed or (last.seed if last and last.state != PASSED else random.randrange(1 << 32)))
            record = Record(self.commit, seed, time.strftime("%Y-%m-%d %H:%M"), part.counts, self.code[part.name])
            self.write(part, record)
            stage = test(part.seeded(seed))
            outcomes = {result.outcome for result in stage.results}
            record.state = FAILED if FAILED in outcomes else PASSED if PASSED in outcomes else SKIPPED
            record.seconds, record.tests = round(stage.wall, 1), counts_line(stage.results)
            self.write(part, record)
            print(self.row(part))

    def row(self, part: Slice) -> str:
        record = self.read(part)
        if not record:
            return f"{part.name:28}pending"
        state, notes = record.state, record.tests
        if record.state == PASSED and (changes := self.changes(part, record)):
            more = ["..."] * (len(changes) > CHANGES_SHOWN)
            state, notes = OUTDATED, " ".join(["changed:", *changes[:CHANGES_SHOWN], *more])
        overrun = f"; over the limit of {clock(LIMIT_SECONDS)}, divide it" * (record.seconds > LIMIT_SECONDS)
        run = f"{record.commit:15}{record.started:17}{record.seed:>10}{clock(record.seconds):>7}"
        return f"{part.name:28}{state:11}{run}  {notes}{overrun}".rstrip()

    def table(self) -> str:
        heading = f"{'slice':28}{'state':11}{'commit':15}{'started':17}{'seed':>10}{'wall':>7}"
        total = f"{len(self.slices) - len(self.pending())} of {len(self.slices)} slices have passed"
        return "\n".join([heading, *map(self.row, self.slices), total])
