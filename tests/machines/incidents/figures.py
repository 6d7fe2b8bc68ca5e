"""The table of docs/manual/incidents.md: its incidents, and its rows with new figures."""

from __future__ import annotations

import re

from plan import Plan, parse_plan
from shell import HERE

# The options that the page states.
OPTIONS = {"seed": 1, "machines": 3, "volumes": 1, "fencing": "agent", "seconds": 20}


def rows() -> dict[str, str]:
    """For each incident, the start of its row, without the figures."""
    page = (HERE / "../../../docs/manual/incidents.md").read_text()
    return {match[1]: match[0] for match in re.finditer(r"^\|[^|]+\| `([a-z-]+)` \|[^|]+\|", page, re.MULTILINE)}


def plans() -> list[Plan]:
    return [parse_plan(f"chmod:50,{name}") for name in rows()]


def print_rows(outages: list[dict[str, float]]) -> None:
    for start, seconds in zip(rows().values(), outages):
        print(f"{start} {seconds['web']:.1f} s | {seconds['database']:.1f} s |", flush=True)
