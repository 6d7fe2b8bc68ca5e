"""Splits a takeover into phases, by the times at which log lines and replies reach the host."""

import re
import threading
import time
from collections.abc import Callable, Sequence

from launcher import Guest, Lab

POLL_SECONDS = 0.1


class Timeline:
    def __init__(self, lab: Lab, nodes: Sequence[Guest]) -> None:
        self._lab, self._nodes = lab, nodes
        self._marks: dict[str, float] = {}
        self._started = time.monotonic()

    def mark(self, event: str, ago: float = 0) -> None:
        """Records the first occurrence of an event."""
        self._marks.setdefault(event, time.monotonic() - ago - self._started)

    def record(self, step: Callable[[], object]) -> None:
        """Prints the events during `step`."""
        self._marks, self._started = {}, time.monotonic()
        done = threading.Event()
        follower = threading.Thread(target=self._follow, args=[done])
        follower.start()
        try:
            step()
        finally:
            done.set()
            follower.join()
        events = sorted(self._marks.items(), key=lambda mark: mark[1])
        self._lab.note("    " + ", ".join(f"{event} {seconds:.1f} s" for event, seconds in events))

    def _follow(self, done: threading.Event) -> None:
        known = [len(node.log()) for node in self._nodes]
        while not done.wait(POLL_SECONDS):
            text = "".join(node.log()[length:] for node, length in zip(self._nodes, known, strict=True))
            if fenced := re.search(r"node fenced .*elapsed_ms=(\d+)\n", text):
                self.mark("evicted", int(fenced[1]) / 1000)
                self.mark("fenced")
            for line, event in (("failed node recovered", "replayed"), ("service web stopped", "stopped"),
                                ("service web moved", "lock granted")):
                if line in text:
                    self.mark(event)
