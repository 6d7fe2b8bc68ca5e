"""Draws incidents from a seed, on simulated machines with real programs, and checks the rules in rules.py.

Needs root. LUNFS_BIN names the program; by default it is the installed one."""

import argparse
import os
import random
import shutil
import tempfile
import time
import traceback
from pathlib import Path

from catalogue import INCIDENTS, Incident
from cluster import Site
from machine import read, say, sh
from recipes import RECIPES
from rules import Round


def parse():
    parser = argparse.ArgumentParser("tests/machines/incidents/run", description=__doc__, epilog=" ".join(INCIDENTS))
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--machines", type=int, choices=[2, 3, 5], help="default: from the seed")
    parser.add_argument("--fencing", choices=["agent", "none"], help="default: from the seed")
    parser.add_argument("--rounds", type=int, default=10, help="how many incidents or pairs to draw")
    parser.add_argument("--seconds", type=float, help="how long each cause lasts; default: from the seed")
    parser.add_argument("--recipe", choices=RECIPES, help="test a recipe of the manual instead")
    parser.add_argument("--log", type=Path, help="save the daemons' log here")
    parser.add_argument("named", nargs="*", metavar="NAME[@NUMBER][+...]", help="incidents; on machine 1 by default")
    return parser.parse_args()


def draw(chance, site):
    names = chance.sample(sorted(INCIDENTS), chance.choice([1, 1, 2]))
    return "+".join(f"{name}@{chance.choice([1, chance.choice(site.machines).number])}" for name in names)


def run_incidents(site, chance, options):
    site.start_programs()
    for plan in options.named or [draw(chance, site) for _ in range(options.rounds)]:
        incidents = []
        for name, _, number in (part.partition("@") for part in plan.split("+")):
            seconds = options.seconds or chance.choice([3, 6, 8, 10, 12, 15, 22, 25]) + chance.random()
            machine, own = site.machines[int(number or 1) - 1], random.Random(chance.random())
            incidents.append(Incident(name, site, machine, own, "+" not in plan, seconds))
        offset = chance.uniform(0, min(incidents[0].seconds, 10))
        say(f"{plan} for {[round(it.seconds) for it in incidents]} s" + f", {offset:.1f} s apart" * ("+" in plan))
        (turn := Round(site, incidents)).run(offset)
        if turn.violations:
            return False
        # Old records must not explain the next incident.
        for machine in site.machines:
            machine.must("lunfs clear $M")
        site.machines[0].must("lunfs service enable $M db && lunfs service enable $M web")
        time.sleep(chance.random())
    return True


def main():
    options, work, passed, site = parse(), Path(tempfile.mkdtemp(prefix="lunfs-site-")), False, None
    chance = random.Random(options.seed)
    count, fencing = chance.choice([2, 3, 5]), chance.choice(["agent", "none"])
    count, fencing = options.machines or count, options.fencing or fencing
    say(f"--seed {options.seed} --machines {count} --fencing {fencing}")
    try:
        (work / "lunfs").symlink_to(Path(os.environ.get("LUNFS_BIN") or shutil.which("lunfs")).resolve())
        os.environ["PATH"] = f"{work}:{os.environ['PATH']}:/usr/sbin:/sbin"
        site = Site(work, count)
        site.start(fencing == "agent")
        if RECIPES[options.recipe](site) if options.recipe else run_incidents(site, chance, options):
            for machine in reversed(site.machines):
                assert (result := site.unmount(machine))[0] == 0, result
            sh(f"lunfs fsck -n {work}/ram/volume >{work}/fsck || {{ cat {work}/fsck >&2; false; }}")
            passed = True
    except (Exception, KeyboardInterrupt):
        traceback.print_exc()
    if options.log:
        options.log.write_text(read(work / "journal"))
    elif not passed:
        print(*read(work / "journal").splitlines()[-60:], sep="\n")
    for machine in site.machines if site else []:
        machine.power_off()
    sh(f"umount --lazy --quiet {work}/ram {work}/n*/disk; rm -rf {work}")
    say("passed" if passed else "FAILED")
    os._exit(not passed)


main()
