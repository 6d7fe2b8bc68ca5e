"""Runs the same workloads on lunfs and on kernel GFS2, in two guests that share a disk. Not part of CI.

It needs root, a C compiler and an idle machine. LUNFS_BIN and the other variables are those of tests/vm.
"""

import argparse
import re
import statistics
import sys
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from launcher import Cluster, Failure, Lab, concurrently, host, programs
from launcher.cluster import MOUNT_POINT
from launcher.kernel import kernel
from launcher.main import clean_up

SOURCE = Path(__file__).with_name("pair.c")
ROUND_SECONDS_MAX = 900


@dataclass
class Sample:
    """One measurement, added up over both nodes."""

    operations: int = 0
    seconds: float = 0
    flushes: int = 0
    wrong: int = 0


Samples = dict[str, list[Sample]]


def measure(cluster: Cluster, workloads: list[str], rounds: int) -> Samples:
    samples: Samples = defaultdict(lambda: [Sample() for _ in range(rounds)])
    for number in range(rounds):
        arguments = [cluster.nodes[0].address, f"{MOUNT_POINT}/{number}", "/sys/block/vdb/stat", *workloads]
        jobs = [node.start(f"/tmp/pair {index} {' '.join(arguments)}") for index, node in enumerate(cluster.nodes)]
        for line in "".join(job.succeed(ROUND_SECONDS_MAX) for job in jobs).splitlines():
            name, operations, seconds, flushes, wrong = line.split()
            sample = samples[name][number]
            sample.operations += int(operations)
            sample.seconds = max(sample.seconds, float(seconds))
            sample.flushes += int(flushes)
            sample.wrong += int(wrong)
    return samples


def mount_lunfs(cluster: Cluster) -> None:
    cluster.nodes[0].run(f"mkfs.lunfs -q -f -K -j 2 -J 32 {cluster.device}")
    for node in cluster.nodes:
        cluster.mount(node)


def mount_gfs2(cluster: Cluster) -> None:
    addresses = " ".join(node.address for node in cluster.nodes)
    concurrently(lambda node: node.run(f"/host/guest/dlm-cluster bench {addresses}"), cluster.nodes)
    cluster.nodes[0].run(f"mkfs.gfs2 -q -O -K -p lock_dlm -t bench:volume -j 2 -J 32 {cluster.device}")
    for node in cluster.nodes:
        node.run(f"mount -t gfs2 {cluster.device} {MOUNT_POINT}")


def print_table(gfs2: Samples, lunfs: Samples) -> None:
    print("\n| Operations per second | GFS2 | lunfs | Ratio | Flushes per operation: GFS2 | lunfs |")
    print("| --- | ---: | ---: | ---: | ---: | ---: |")
    for name in lunfs:
        both = {"GFS2": gfs2[name], "lunfs": lunfs[name]}
        rates = [statistics.median(it.operations / it.seconds for it in samples) for samples in both.values()]
        flushes = [statistics.median(it.flushes / it.operations for it in samples) for samples in both.values()]
        notes = "".join(f"; wrong on {system}" for system, samples in both.items() if any(it.wrong for it in samples))
        print(f"| {name}{notes} | {rates[0]:,.0f} | {rates[1]:,.0f} | {rates[1] / rates[0]:.2f} "
              f"| {flushes[0]:.2f} | {flushes[1]:.2f} |")


def compare(lab: Lab, workloads: list[str], rounds: int, iops: int) -> None:
    programs.pack_lunfs(lab.share / "lunfs.tar")
    host.run("cc", "-O2", "-Wall", "-o", lab.share / "pair", SOURCE)
    cluster = Cluster(lab, 2)
    concurrently(lambda node: node.run("cp /host/pair /tmp"), cluster.nodes)
    others = dict.fromkeys(("bps", "bps_rd", "bps_wr", "iops_rd", "iops_wr"), 0)
    for node in cluster.nodes:
        node.monitor("block_set_io_throttle", device="disk0", iops=iops, **others)
    mount_lunfs(cluster)
    lab.note("measuring lunfs")
    lunfs = measure(cluster, workloads, rounds)
    lab.check(not any(it.wrong for samples in lunfs.values() for it in samples), "all results of lunfs are correct")
    for node in cluster.nodes:
        cluster.unmount(node)
    cluster.check_volume()
    mount_gfs2(cluster)
    lab.note("measuring GFS2")
    print_table(measure(cluster, workloads, rounds), lunfs)


def parse_arguments() -> argparse.Namespace:
    known = re.findall(r"WORKLOAD\((\w+)\),", SOURCE.read_text())
    parser = argparse.ArgumentParser(prog="tests/bench-gfs2", description=__doc__)
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=f"{', '.join(known)}; default: all")
    parser.add_argument("--rounds", type=int, default=3, help="the table has their median; default: %(default)s")
    parser.add_argument("--iops", type=int, default=0, help="the limit of each guest; default: none")
    parser.add_argument("--kernel", default="6.1", help="as for tests/vm")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.workloads if name not in known]:
        parser.error(f"unknown workload {unknown[0]}; choose from {', '.join(known)}")
    if arguments.rounds < 1:
        parser.error("--rounds must be at least 1")
    return arguments


def main() -> int:
    arguments = parse_arguments()
    directory, status = host.scratch_directory(), 2
    try:
        host.prepare()
        with Lab(directory, kernel(arguments.kernel)) as lab:
            compare(lab, arguments.workloads, arguments.rounds, arguments.iops)
            status = int(lab.failed > 0)
    except (Failure, OSError) as failure:
        print(f"tests/bench-gfs2: {failure}", file=sys.stderr)
    except KeyboardInterrupt:
        status = 130
    finally:
        clean_up(directory, status != 0)
    return status
