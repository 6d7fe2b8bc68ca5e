"""Finds the console examples of the documentation, compares them with real output, and rewrites them."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
# Matches every fenced block, so that a comment in one is not mistaken for a heading.
HEADING_OR_BLOCK = re.compile(
    r"^#+ (?P<title>[^\n]*)$|^(?P<indent> *)```(?P<language>\w*)\n(?P<text>.*?)^ *```$", re.MULTILINE | re.DOTALL
)
PROMPT = re.compile(r"^(\w+)# (.*)\n", re.MULTILINE)
# What differs between two runs, and its replacement for the comparison.
VARYING = [
    (r"\b[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\b", "UUID"),
    (r"\b[A-Z][a-z]{2} \d\d \d\d:\d\d:\d\d\b", "TIME"),
    # This includes the number in a node's name, because several lists follow the nodes' random slots.
    (r"\d+(\.\d+)*", "N"),
    (r"\bN ([KMG]i)?B\b", "SIZE"),
    (r"\bN [µm]s\b", "DURATION"),
    # In `lunfs top`, a node that ships all its calls may make no disk request, and then has no mean latency.
    (r"(?<=disk )-(?=;)|(?<= )-(?= +N%)", "DURATION"),
    # In `lunfs top`, a node on a busy host also counts the probes with which it checks a file's size in its kernel.
    (r"(?m)^(write N)  getattr N$", r"\1"),
    # In `lunfs top`, a contended lock can be on its way, and one or both nodes can be waiting for it.
    (r"(?m)^(/\S+)  .*nodeN N%.*$", r"\1 HOLDER WAITERS N"),
    # On a busy host, the nodes' periodic updates of the free space can wait for each other too.
    (r"(?m)^statfs file N .*$", ""),
    # A mount states its reason for waiting only after 3 s.
    (r"(?m)^mount\.lunfs: waiting .*$", ""),
    # Because slots are random, any row of `lunfs fence show` can be the local one.
    (r"(?m)^(  nodeN +N +)(yes|no)\b", r"\1LOCAL"),
]


@dataclass
class Step:
    host: str
    command: str
    output: str

    def __str__(self) -> str:
        return f"{self.host}# {self.command}\n{self.output}"


@dataclass
class Example:
    page: Path
    # As in a link: `repair.md#scrubbing`.
    section: str
    # Where its text lies in the page.
    span: tuple[int, int]
    indent: str
    steps: list[Step]
    has_run: bool = False
    differs: bool = False


def stable_words(output: str) -> list[str]:
    """The words without their varying parts. Padding and line breaks follow the widths of those, so they go too."""
    for pattern, replacement in VARYING:
        output = re.sub(pattern, replacement, output)
    return output.split()


def examples_of(page: Path) -> Iterator[Example]:
    anchor = ""
    for match in HEADING_OR_BLOCK.finditer(page.read_text()):
        if match["title"]:
            anchor = re.sub(r"[^\w -]", "", match["title"].lower()).replace(" ", "-")
        elif match["language"] == "console":
            before, *parts = PROMPT.split(textwrap.dedent(match["text"]))
            if before or not parts:
                raise SystemExit(f"{page}#{anchor}: a console block must begin with a prompt such as 'node1# '")
            steps = [Step(*parts[at : at + 3]) for at in range(0, len(parts), 3)]
            yield Example(page, f"{page.name}#{anchor}", match.span("text"), match["indent"], steps)


def all_examples() -> list[Example]:
    pages = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
    return [example for page in pages for example in examples_of(page)]


def rewrite(examples: list[Example]) -> None:
    # From the end, so that the earlier spans stay valid.
    for example in reversed(examples):
        text, (start, end) = example.page.read_text(), example.span
        block = textwrap.indent("".join(map(str, example.steps)), example.indent)
        example.page.write_text(text[:start] + block + text[end:])
