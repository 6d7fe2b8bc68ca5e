"""Measures the waits that chmod -R causes on a model of a network disk, and prints a table of seconds.

Each case runs on two new simulated machines with a fence agent. The first has cold caches, and runs the job, a web
server that logs to the volume, and a program that commits every 0.1 s. An incident strikes it in the middle of the job,
or after the job has synced. The case `job` has no incident, and gives the slowest commit and the time of the job with
its checkpoint.

A figure above its limit is bold, and the exit status is then 1.
LUNFS_BIN names the program. Needs root, nginx, cc, pkg-config and libfuse3-dev."""

from __future__ import annotations

import argparse
import fcntl
import itertools
import os
import subprocess
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bulk import TIMEOUT_S, Bulk
from cluster import Site
from disk import MODELS, Disk, Model
from shell import HERE, read, sh, within, workspace
from volume import make_image
from workload import Job

TOP = HERE.parents[2]
MOMENTS = {"during": 50, "after": 100}
CASES = [f"{incident}-{moment}" for incident in ("power-loss", "cable", "restart") for moment in MOMENTS] + ["job"]
JOURNALS = [128, 512]
VOLUME_MIB = 200 << 10
# The job may take this many times as long as with the baseline.
RATIO_MAX = 1.25
# The web server is back when it has replied for this long. Its first write to the log may still wait.
STEADY_S = 3


def parse() -> argparse.Namespace:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser("tests/bench/bulk-jobs", description=__doc__, formatter_class=formatter)
    disks = "; ".join(f"{name}: {model}" for name, model in MODELS.items())
    parser.add_argument("--disk", nargs="+", choices=MODELS, default=list(MODELS), help=disks)
    parser.add_argument("--journal", nargs="+", type=int, choices=JOURNALS, default=JOURNALS, help="in MiB")
    parser.add_argument("--files", nargs="+", type=int, default=[14_000, 140_000], help="default: 14000 140000")
    parser.add_argument("--case", nargs="+", choices=CASES, default=CASES, metavar="CASE", help=" ".join(CASES))
    parser.add_argument("--baseline", type=Path, metavar="PROGRAM", help="compare the time of the job with this lunfs")
    parser.add_argument("--parallel", type=int, default=1, metavar="N", help="how many cases run at once")
    kept = "keeps the volumes' images, and the daemons' log of each case; default: target/bulk-jobs"
    parser.add_argument("--folder", type=Path, default=TOP / "target/bulk-jobs", help=kept)
    # Runs one case with this program in the current namespaces, and prints its figures.
    parser.add_argument("--worker", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


def copy_image(folder: Path, journal_mib: int, files: int, image: Path) -> None:
    stored = folder / f"{journal_mib}-{files}.img"
    with stored.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not stored.exists():
            make_image(image, VOLUME_MIB, 3, journal_mib, files)
            sh(f"cp --sparse=always {image} '{stored}.new' && mv '{stored}.new' '{stored}'")
            return
    sh(f"cp --sparse=always '{stored}' {image}")


def measure_job(bulk: Bulk, committer: Job) -> list[float]:
    began = time.time()
    bulk.run_until(100)
    slowest = committer.slowest_call(began)
    # A freeze checkpoints the journal.
    bulk.machine.must("lunfs freeze $M", TIMEOUT_S)
    assert not committer.errors(began), committer.errors(began)[0]
    return [slowest, time.time() - began]


def measure_restart(committer: Job) -> float:
    began = time.time()
    committer.machine.must("lunfs restart $M", TIMEOUT_S)
    ended = time.time()
    assert within(TIMEOUT_S, lambda: committer.steps(ended)), "the program does not go on"
    assert not committer.errors(began), committer.errors(began)[0]
    return committer.slowest_call(began)


def measure_takeover(site: Site, incident: str) -> float:
    began = time.time()
    if incident == "cable":
        site.machines[0].cut(1)
    else:
        site.machines[0].power_off()
    time.sleep(STEADY_S)
    assert within(TIMEOUT_S, lambda: site.web.longest_outage(time.time() - STEADY_S) < 1), "the web server stays away"
    assert incident != "cable" or not site.fenced, "the machine was powered off"
    return site.web.longest_outage(began)


def measure(site: Site, files: int, case: str) -> list[float]:
    site.start(has_agent=True)
    first = site.machines[0]
    first.must("mkdir $M/$N && touch $M/$N/committer")
    site.start_web_server()
    committer = Job(first, "committer")
    committer.start()
    assert within(30, lambda: committer.steps()), "the program does not start"
    bulk = Bulk(first, "chmod", files)
    bulk.prepare()
    if case == "job":
        return measure_job(bulk, committer)
    incident, _, moment = case.rpartition("-")
    bulk.run_until(MOMENTS[moment])
    assert moment == "after" or not bulk.has_succeeded(), "the job has ended before the incident"
    return [measure_restart(committer) if incident == "restart" else measure_takeover(site, incident)]


def work_on_case(options: argparse.Namespace) -> None:
    disk, journal_mib, files, case = options.disk[0], options.journal[0], options.files[0], options.case[0]
    with workspace(options.worker) as work:
        copy_image(options.folder, journal_mib, files, work / "volume")
        site = Site(work, 2, Disk(work / "volume", MODELS[disk]), journal_mib)
        try:
            print("figures:", *measure(site, files, case), flush=True)
        finally:
            site.power_off()
            log = options.folder / f"{options.worker.name}-{disk}-{journal_mib}-{files}-{case}.log"
            log.write_text(read(work / "journal"))


def run_case(program: Path, folder: Path, row: tuple[str, int, int], case: str) -> list[float]:
    """Returns no figures if the case fails."""
    selection = "--disk {} --journal {} --files {} --case {}".format(*row, case)
    command = [f"{TOP}/tests/bench/bulk-jobs", f"--worker={program}", f"--folder={folder}", *selection.split()]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True).stdout
    lines = [line for line in output.splitlines() if line.startswith("figures:")]
    if not lines:
        print(f"{program} has failed in: {selection}\n{output}", file=sys.stderr)
    return [float(word) for line in lines for word in line.split()[1:]]


def cell(figure: float, limit: float, digits: int = 1) -> str:
    return f"{figure:.{digits}f}" if figure <= limit else f"**{figure:.{digits}f}**"


def headings(case: str, has_baseline: bool) -> list[str]:
    if case == "job":
        return ["Slowest commit", "Job", *(["Baseline", "Ratio"] if has_baseline else [])]
    incident, _, moment = case.rpartition("-")
    return [f"{incident.replace('-', ' ').capitalize()} {moment}"]


def cells(case: str, model: Model, runs: list[list[float]]) -> list[str]:
    """`runs` has the figures of the program, and then those of the baseline, if any."""
    if not all(runs):
        return ["**failed**"] * len(headings(case, len(runs) > 1))
    if case != "job":
        return [cell(runs[0][0], model.restart_s if case.startswith("restart") else model.takeover_s)]
    commit, job = runs[0]
    texts = [cell(commit, model.commit_s), f"{job:.1f}"]
    for _, baseline in runs[1:]:
        texts += [f"{baseline:.1f}", cell(job / baseline, RATIO_MAX, 2)]
    return texts


def print_table(options: argparse.Namespace) -> bool:
    """Returns whether all figures are within their limits."""
    program = Path(os.environ.get("LUNFS_BIN", TOP / "target/release/lunfs"))
    columns = [heading for case in options.case for heading in headings(case, bool(options.baseline))]
    print("| Disk | Journal, MiB | Files |", " | ".join(columns), "|")
    print("| --- |" + " ---: |" * (2 + len(columns)), flush=True)
    rows = list(itertools.product(options.disk, options.journal, options.files))
    is_within_limits = True
    with ThreadPoolExecutor(options.parallel) as pool:
        runs = {}
        for row, case in itertools.product(rows, options.case):
            programs = [program, options.baseline] if options.baseline and case == "job" else [program]
            runs[row, case] = [pool.submit(run_case, each, options.folder, row, case) for each in programs]
        for row in rows:
            disk, journal_mib, files = row
            texts = []
            for case in options.case:
                texts += cells(case, MODELS[disk], [run.result() for run in runs[row, case]])
            print(f"| {MODELS[disk]} | {journal_mib} | {files:,} |", " | ".join(texts), "|", flush=True)
            is_within_limits &= not any(text.startswith("**") for text in texts)
    return is_within_limits


def main() -> None:
    options = parse()
    options.folder.mkdir(parents=True, exist_ok=True)
    if not options.worker:
        sys.exit(not print_table(options))
    try:
        work_on_case(options)
    except Exception:
        traceback.print_exc()
        os._exit(1)
    # The threads of the site never end.
    os._exit(0)


main()
