"""Draws incidents from a seed, on simulated machines with real programs, and checks the rules in rules.py.

Needs root, cc, pkg-config and libfuse3-dev. LUNFS_BIN names the program; by default it is the installed one."""

import argparse
import os
import random
import shutil
import time
import traceback
from pathlib import Path

import failover
import figures
from bulk import Bulk
from catalogue import Harm, Incident
from cluster import Site
from disk import MODELS, Disk
from plan import HELP, draw_plans, parse_plan
from recipes import RECIPES
from rules import SPEED_RULES, Round
from shell import read, say, sh, workspace
from volume import make_image, tree_mib

# Beside the journals and the trees. `full-volume` has to fill it at the disk's speed.
FREE_MIB = 96


def parse():
    parser = argparse.ArgumentParser("tests/machines/incidents/run", description=__doc__, epilog=HELP)
    disks = "; ".join(f"{name}: {model}" for name, model in MODELS.items())
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32))
    parser.add_argument("--machines", type=int, choices=[2, 3, 5], help="default: from the seed")
    parser.add_argument("--volumes", type=int, choices=[1, 2, 3], help="default: from the seed")
    parser.add_argument("--fencing", choices=["agent", "none"], help="default: from the seed")
    parser.add_argument("--disk", choices=MODELS, default="slow", help=f"{disks}; default: slow")
    parser.add_argument("--journal", type=int, choices=[128, 512], default=128, help="in MiB; default: 128")
    parser.add_argument("--files", type=int, default=14_000, help="how many a bulk job changes; default: 14000")
    parser.add_argument("--rounds", type=int, default=10, help="how many plans to draw; default: 10")
    parser.add_argument("--seconds", type=float, help="how long each cause lasts; default: from the seed")
    parser.add_argument("--no-speed-rules", action="store_true", help="for a host that is busy with other work")
    parser.add_argument("--log", type=Path, help="save the daemons' log here")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--recipe", choices=RECIPES, help="test a recipe of the manual instead")
    modes.add_argument("--figures", action="store_true", help="measure the table of docs/manual/incidents.md")
    modes.add_argument("--failover", choices=failover.LIMITS_S, help="time power losses under Apache; needs apache2")
    modes.add_argument("plans", nargs="*", default=[], type=parse_plan, metavar="PLAN", help="default: from the seed")
    if parser.parse_args().figures:
        parser.set_defaults(**figures.OPTIONS, plans=figures.plans())
    if parser.parse_args().failover:
        parser.set_defaults(**failover.OPTIONS)
    return parser.parse_args()


def run_round(site, chance, options, plan):
    incidents = []
    for action in plan.incidents:
        seconds = options.seconds or chance.choice([3, 6, 8, 10, 12, 15, 22, 25]) + chance.random()
        machine, own = site.machines[action.machine - 1], random.Random(chance.random())
        incidents.append(Incident(action.name, site, machine, own, len(plan.incidents) == 1, seconds))
    offset = chance.uniform(0, min(incidents[0].seconds, 10)) if incidents else 0
    apart = f", {offset:.1f} s apart" if len(incidents) > 1 else ""
    say(f"{plan.text} for {[round(it.seconds) for it in incidents]} s{apart}")
    bulk = plan.job and Bulk(site.machines[plan.job.machine - 1], plan.job.name, options.files)
    turn = Round(site, incidents, bulk, not options.no_speed_rules)
    turn.run(plan.percent, offset)
    return turn


def run_incidents(site, chance, options):
    site.start_programs()
    rounds = []
    for plan in options.plans or draw_plans(chance, len(site.machines), options.rounds):
        rounds.append(run_round(site, chance, options, plan))
        # A round that was only too slow leaves a working site.
        if set(rounds[-1].violations) - set(SPEED_RULES):
            break
        # Old records must not explain the next incident.
        for machine in site.machines:
            machine.must(machine.on_volumes("lunfs clear $M"))
            if rounds[-1].harm(machine) >= Harm.DISTURBED:
                # Up to two syncs report a loss, also after `lunfs clear`.
                machine.must(machine.on_volumes("lunfs sync $M || lunfs sync $M || lunfs sync $M"))
        site.machines[0].must("lunfs service enable $M db && lunfs service enable $M web")
        time.sleep(chance.random())
    if options.figures:
        figures.print_rows([turn.outages for turn in rounds])
    return not any(turn.violations for turn in rounds)


def run_mode(site, chance, options):
    if options.failover:
        return failover.measure(site, options.failover)
    return RECIPES[options.recipe](site) if options.recipe else run_incidents(site, chance, options)


def run(work, options):
    chance = random.Random(options.seed)
    count, fencing = chance.choice([2, 3, 5]), chance.choice(["agent", "none"])
    count, fencing = options.machines or count, options.fencing or fencing
    volumes = options.volumes or random.Random(f"volumes {options.seed}").randint(1, 3)
    layout = f"--volumes {volumes} --disk {options.disk} --journal {options.journal} --files {options.files}"
    say(f"--seed {options.seed} --machines {count} --fencing {fencing} {layout}")
    image, journals = work / "volume", count + 1
    mib = journals * options.journal + 2 * tree_mib(options.files) + FREE_MIB
    make_image(image, mib, journals, options.journal, options.files)
    images = [image, *(work / f"extra{number}/volume" for number in range(1, volumes))]
    for extra in images[1:]:
        sh(f"mkdir {extra.parent} && lunfs mkfs -q -j {journals} -J 8 {extra} 256M")
    disk, *extra_disks = (Disk(each, MODELS[options.disk]) for each in images)
    site = Site(work, count, disk, options.journal, extra_disks)
    try:
        site.start(fencing == "agent")
        if not run_mode(site, chance, options):
            return False
        for machine in reversed(site.machines):
            assert (result := site.unmount(machine))[0] == 0, result
        for each in images:
            sh(f"lunfs fsck -n {each} >{work}/fsck || {{ cat {work}/fsck >&2; false; }}")
        return True
    finally:
        site.power_off()


def main():
    options, passed = parse(), False
    with workspace(Path(os.environ.get("LUNFS_BIN") or shutil.which("lunfs"))) as work:
        try:
            passed = run(work, options)
        except (Exception, KeyboardInterrupt):
            traceback.print_exc()
        if options.log:
            options.log.write_text(read(work / "journal"))
        elif not passed:
            print(*read(work / "journal").splitlines()[-60:], sep="\n")
    say("passed" if passed else "FAILED")
    os._exit(not passed)


main()
