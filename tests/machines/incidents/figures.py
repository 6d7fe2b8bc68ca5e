"""The table of docs/manual/incidents.md: its incidents, and new figures for its rows."""

from __future__ import annotations

from plan import Plan, parse_plan

# The options that the page states.
OPTIONS = {"seed": 1, "machines": 3, "volumes": 1, "fencing": "agent", "seconds": 20}
# In the order of the table.
INCIDENTS = (
    "shutdown",
    "restart",
    "new-address",
    "crash",
    "hang",
    "power-loss",
    "pause",
    "cable",
    "one-way-link",
    "switch-restart",
    "lost-volume",
    "disk-outage",
    "full-volume",
    "power-cut",
)


def plans() -> list[Plan]:
    return [parse_plan(f"chmod:50,{name}") for name in INCIDENTS]


def print_rows(outages: list[dict[str, float]]) -> None:
    for name, seconds in zip(INCIDENTS, outages):
        print(f"| {name} | {seconds['web']:.1f} s | {seconds['database']:.1f} s |", flush=True)
