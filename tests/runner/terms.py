"""Finds informal words in the comments and declared names of the Rust source, and gives the term to use."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

# A pattern for the informal words, and the advice. docs/internals/glossary.md defines the terms.
TERMS = {
    r"somebody|nobody|everybody|whoever|anybody|he|him|his": "the actor, such as node, daemon or operator",
    r"believ\w+|beliefs?": "cache, or trust",
    r"in (its|their) place": "written back, checkpointed, or instead",
    r"giv\w+ (it |them |that |all its locks )?back|lets? go": "demote, release or free",
    r"in the way": "conflicts",
    r"wish(es)?": "lock request",
    r"askers?": "requester",
    r"news": "events",
    r"hears?|heard": "receive, or reachable",
    r"patiently": "with a timeout, with retries, or interruptibly",
    r"under way": "in flight",
    r"anew": "again",
    r"side by side": "concurrently",
    r"for ever": "indefinitely, or permanently",
    r"taken for": "considered, or mistaken for",
    r"strangers?": "unauthenticated peer",
    r"nonsense": "protocol violation",
    r"claimants?": "joining node",
    r"expelled": "evicted",
    r"good-bye": "clean leave",
    r"spoilt": "stale",
    r"foresee\w*": "prefetch",
    r"rungs?": "fencing method",
    r"ladder": "fencing order",
    r"(former|this|its|next|a|new|another|earlier|last) li(fe|ves)": "incarnation",
    r"beats?": "heartbeat",
    r"persons?": "node descriptor",
}
INFORMAL = [(re.compile(rf"\b({words})\b", re.IGNORECASE), advice) for words, advice in TERMS.items()]
INFORMAL.append((re.compile(r"(^|[.:;] )[Ww]ho "), "the actor"))
ANY_INFORMAL = re.compile("|".join(TERMS) + "|who", re.IGNORECASE)

COMMENT = re.compile(r"(?:^ *//.*\n)+|(?<=[;,{] )//.*", re.MULTILINE)
DECLARATION = re.compile(r"^ *(?:pub\S* |async |const )*(?:fn|struct|enum|trait|type|mod|const) (\w+)", re.MULTILINE)


def problems(text: str) -> Iterator[str]:
    if ANY_INFORMAL.search(text):
        for pattern, advice in INFORMAL:
            if match := pattern.search(text):
                yield f'"{match.group().strip(".:; ")}"; use: {advice}'


def findings(source: str) -> Iterator[tuple[int, str]]:
    """Yields line and problem. Text in backticks is exempt."""
    for comment in COMMENT.finditer(source):
        text = " ".join(line.strip().lstrip("/! ") for line in comment.group().splitlines())
        for problem in problems(re.sub(r"`[^`]*`", "X", text)):
            yield source.count("\n", 0, comment.start()) + 1, problem
    for declaration in DECLARATION.finditer(source):
        name = declaration.group(1)
        for problem in problems(re.sub(r"_|(?<=[a-z])(?=[A-Z])", " ", name)):
            yield source.count("\n", 0, declaration.start()) + 1, f"{name}: {problem}"


def main() -> int:
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", "*.rs"]
    status = 0
    for name in subprocess.check_output(command, text=True).split("\0"):
        if Path(name).is_file():
            for line, problem in findings(Path(name).read_text()):
                print(f"{name}:{line}: {problem}")
                status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
