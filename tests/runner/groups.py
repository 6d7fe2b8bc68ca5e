"""Which tests the names on the command line select, and how many cases the long runs take."""

from __future__ import annotations

from collections.abc import Iterator

import guest
from programs import Batch
from suites import MOUNT_PACKAGE, UNIT, Metadata, find_suites, listed, select

TESTS = ["basic", "mounts", "simulations", "guest"]
CI = ["links", "lint", "doc", *TESTS]
GROUPS = [*CI, "ci", "unit", "mutants", "witnesses", "kernels", "soak"]
# The suites of these packages work in memory, and keep a CPU busy.
SIMULATION_PACKAGES = ["cluster", "dlm", "fs-core", "lunfs-sim"]
# For the soak, and with --full. The tests have the counts of CI as their defaults.
COUNTS = {
    "LUNFS_CHECKED": (400, 10_000),
    "LUNFS_CLUSTER_SEEDS": (10_000, 100_000),
    "LUNFS_COMPARED": (16, 100),
    "LUNFS_CRASH_EACH": (200, 200),
    "LUNFS_CRASH_IMAGES": (20_000, 500_000),
    "LUNFS_DAMAGED": (2_000, 20_000),
    "LUNFS_DEVICE_ERRORS": (15, 200),
    "LUNFS_FAULTS": (16, 76),
    "LUNFS_FSX_SEEDS": (20, 20),
    "LUNFS_FUSE_SEEDS": (200, 1_500),
    "LUNFS_INCIDENT_SEEDS": (10, 40),
    "LUNFS_LOCK_SEEDS": (8_100, 100_000),
    "LUNFS_LOSS_SEEDS": (24_000, 200_000),
    "LUNFS_MIXED_SEEDS": (16, 100),
    "LUNFS_MODEL_SEQUENCES": (2_000, 100_000),
    "LUNFS_PEER_FAILURES": (200, 200),
    "LUNFS_REPAIRED": (120, 2_000),
    "LUNFS_SHORT_IMAGES": (6_000, 100_000),
    "LUNFS_SIM_REPEATS": (6, 50),
    "LUNFS_SIM_SEEDS": (200, 2_000),
}


def batches(names: list[str], kernel: str | None, metadata: Metadata) -> Iterator[Batch]:
    suites = list(find_suites(metadata))
    units = [suite for suite in suites if suite.name == UNIT]
    simulations = [suite for suite in suites if suite.package in SIMULATION_PACKAGES and suite not in units]
    basic, soak = listed("basic", metadata), listed("soak", metadata)
    left_out = [] if "soak" in names else soak

    if "basic" in names:
        yield Batch("basic", units + basic, left_out)
    if "unit" in names:
        yield Batch("unit", [suite for suite in suites if suite.package != MOUNT_PACKAGE or suite in units], left_out)
    if "mounts" in names:
        mounts = [suite for suite in suites if suite not in units + simulations]
        yield Batch("mounts", mounts, left_out + (basic if "basic" in names else []))
    if "simulations" in names:
        yield Batch("simulations", simulations, left_out, "simulations")
    if "mutants" in names or "witnesses" in names:
        yield Batch("mutants", select("every_mutant_is_detected", metadata), schedule="simulations")
    if named := [suite for name in names if name not in GROUPS for suite in select(name, metadata)]:
        in_memory = all(suite.package in SIMULATION_PACKAGES for suite in named)
        yield Batch("named", named, [], "guest" if kernel else "simulations" if in_memory else "default", kernel)
    if "guest" in names:
        in_guest = listed("guest-ci" if "ci" in names else "guest", metadata)
        yield Batch("guest", in_guest, [], "guest", kernel or guest.KERNEL)
    if "kernels" in names:
        for each in guest.MATRIX:
            yield Batch(f"guest-{each}", listed("guest", metadata), [], "guest", each)
