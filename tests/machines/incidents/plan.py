"""The plan of a round, as the command line gives it or the seed draws it."""

from __future__ import annotations

import argparse
import itertools
import re
from dataclasses import dataclass
from random import Random

from bulk import JOBS
from catalogue import INCIDENTS

HELP = f"""A plan is INCIDENTS, JOB, or JOB[:PERCENT],INCIDENTS. INCIDENTS is one name, or two joined by +. They strike
when the bulk job has changed PERCENT of its files; by default, after it has synced. Each name may end in @NUMBER, for a
machine other than 1. Example: chmod@2:50,cable@2+crash.
Jobs: {" ".join(JOBS)}. Incidents: {" ".join(INCIDENTS)}."""


@dataclass
class Action:
    name: str
    machine: int


@dataclass
class Plan:
    text: str
    job: Action | None
    percent: int
    incidents: list[Action]


def parse_action(text: str) -> Action:
    name, _, number = text.partition("@")
    return Action(name, int(number or 1))


def parse_plan(text: str) -> Plan:
    job, incident = (f"(?:{'|'.join(names)})(?:@[1-5])?" for names in (JOBS, INCIDENTS))
    match = re.fullmatch(rf"(?:({job})(?::(\d\d?)(?=,))?(?:,(?=.)|$))?({incident}(?:\+{incident})?)?", text)
    if not text or not match:
        raise argparse.ArgumentTypeError(f"{text} is not a plan; see --help")
    incidents = [parse_action(part) for part in match[3].split("+")] if match[3] else []
    return Plan(text, parse_action(match[1]) if match[1] else None, int(match[2] or 100), incidents)


def draw_plans(chance: Random, machines: int, rounds: int) -> list[Plan]:
    """Machine 1 runs the services, and is struck most often. Most bulk jobs run on a machine that is struck."""
    plans = []
    unpack_or_remove = itertools.cycle(["unpack", "remove"])
    for _ in range(rounds):
        names = chance.sample(sorted(INCIDENTS), chance.choice([1, 1, 2]))
        struck = [chance.choice([1, chance.randint(1, machines)]) for _ in names]
        text = "+".join(f"{name}@{number}" for name, number in zip(names, struck))
        if chance.random() < 0.8:
            job = "chmod" if chance.random() < 0.4 else next(unpack_or_remove)
            number = chance.choice([struck[0], struck[0], chance.randint(1, machines)])
            moment = chance.choice(["", f":{chance.randint(20, 90)}"])
            text = f"{job}@{number}{moment},{text}"
        plans.append(parse_plan(text))
    return plans
