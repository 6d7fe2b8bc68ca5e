"""Runs the examples of the manual on simulated machines."""

from __future__ import annotations

import difflib
import re
import time

from nodes import Node
from pages import Example, Step, stable_words

# These commands change nothing, and can lag behind the previous step, so they are repeated until their output matches.
QUERY = re.compile(r"(lunfs (status|top|events|locks|doctor|fence show|quota \S+ report)|journalctl|df|grep)\b")
# Nodes learn each other's faults within a second, and fencing methods within five.
SETTLE_SECONDS = 15


class Session:
    def __init__(self, nodes: list[Node], examples: list[Example]) -> None:
        self.nodes = nodes
        self.examples = examples

    def show(self, section: str, *numbers: int) -> None:
        """Runs those console blocks of `section`, counted from 1. Without numbers, it runs all of them."""
        blocks = [example for example in self.examples if example.section == section]
        assert len(blocks) >= max(numbers, default=1), f"{section} has only {len(blocks)} console blocks"
        for example in [blocks[number - 1] for number in numbers] or blocks:
            self.run(example)

    def run(self, example: Example) -> None:
        """A step whose output differs receives the real one."""
        example.has_run = True
        for step in example.steps:
            real = Step(step.host, step.command, self.output_of(step))
            if stable_words(real.output) != stable_words(step.output):
                lines = [str(step).splitlines(), str(real).splitlines()]
                diff = difflib.unified_diff(lines[0], lines[1], example.section, "real output", n=100, lineterm="")
                print("\n".join(diff), flush=True)
                example.differs = True
                step.output = real.output

    def output_of(self, step: Step) -> str:
        node = {node.name: node for node in self.nodes}[step.host]
        # A new example has no output to wait for.
        may_lag = QUERY.match(step.command) and step.output
        deadline = time.monotonic() + (SETTLE_SECONDS if may_lag else 0)
        while True:
            status, output = node.run(step.command)
            if status != 0 and not output:
                output = f"[exit status {status}]\n"
            if stable_words(output) == stable_words(step.output) or time.monotonic() >= deadline:
                return output
            time.sleep(0.2)
