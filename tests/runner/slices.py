"""Divides the soak into slices, each of which takes at most 20 minutes on two CPUs."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace

import guest
from groups import COUNTS, SIMULATION_PACKAGES
from programs import Batch
from suites import UNIT, Metadata, Suite, UnknownName, find_suites, listed, select

LIMIT_SECONDS = 20 * 60
# Each slice, with NAMEs of tests/run. The first word of a slice is its subject. A test belongs to the first slice that
# names it, and otherwise to the slice `other`.
TESTS = {
    "journal-power-cuts": "crash crash_mutants machine",
    "journal-recovery": """device_errors device_faults durable_sync endings journal_fixtures kernel_volumes kill
        shared_load""",
    "locks-protocol": """late_answers late_values lock_fuzz lock_mutants lock_simulation lock_wire net range_locks
        simulation""",
    "locks-mounts": "busy_peer contention decision_log file_locks round_trips shared_programs shared_spool shipping",
    "coherence-seeds": "fuse_simulation",
    "coherence-mutants": "mount_mutants",
    "coherence-caches": """appends async_io cache_coherence cache_protocol end_of_file kernel_cache kernel_traces
        notifications open_files write_through""",
    "coherence-nodes": "coherence progress removed_elsewhere semantics several_nodes",
    "coherence-oracle": "mixed_oracle",
    "losses-seeds": "src::takeover::tracker::refusal_test",
    "losses-takeover": "guardian takeover",
    "losses-programs": "program_failures",
    "losses-peers": "shared_memory",
    "membership-seeds": "cluster_sim::the_cluster_survives",
    "membership-rules": """adopted area cluster_models cluster_mutants cluster_sim decoders fences flight_recorder
        incident_rules member membership_rules power_rules release_rules reservation_mutants reservation_replies
        reservations stall_rules steady_reads""",
    "membership-nodes": "node_simulation",
    "membership-mutants": "node_mutants",
    "membership-mounts": """dead_nodes diagnosis fence_command inspection key_rotation nodes_apart nodes_harness
        sixteen_nodes snapshots stalls throttled_disk""",
    "service-incidents": "incidents::drawn_from_a_seed",
    "service-bulk-jobs": "incidents::bulk_jobs",
    "service-recipes": "incidents",
    "service-mounts": """csi_driver monitoring service_addresses service_database service_operations
        operator_questions service_supervision service_units services""",
    "files-model": "one_node operations reference_model",
    "files-calls": """directory_quotas file_handles file_ranges inode_flags limits linux_calls pjdfstest posix_model
        privileges quotas xattrs""",
    "files-large": "big_directory big_files growing mount_smoke scale trim",
    "files-programs": "programs",
    "corruption-checker": "check_fsck check_memory check_rules damaged scrub_rules",
    "corruption-repair": "foreign_tools format_golden fsck_command metadata_images repair scrub",
    "manual": "manual",
    "releases": "compatibility install packages service_upgrade",
}
# The suites on mounts of these slices run a second time, on the I/O path of older kernels.
BOTH_PATHS = """journal-recovery locks-mounts coherence-caches coherence-nodes losses-takeover losses-programs
    membership-mounts service-recipes service-mounts files-calls files-programs other""".split()
OLDER = "older"
# A long search runs as several slices: the variable that it divides, and their number. On mounts, every second one
# takes the older path.
DIVIDED = {
    "coherence-oracle": ("LUNFS_MIXED_SEEDS", 4),
    "losses-seeds": ("LUNFS_LOSS_SEEDS", 2),
    "losses-peers": ("LUNFS_PEER_FAILURES", 4),
    "membership-seeds": ("LUNFS_CLUSTER_SEEDS", 2),
    "service-incidents": ("LUNFS_INCIDENT_SEEDS", 10),
}
GUEST_SLICES = 3


@dataclass
class Slice:
    batch: Batch
    # The values of the variables in `COUNTS`.
    counts: dict[str, int]
    # How many cases of its search the earlier slices take.
    seed_offset: int = 0

    @property
    def name(self) -> str:
        return self.batch.name

    def is_called(self, name: str) -> bool:
        """Whether `name` is its own, or that of its subject, its divided search or its I/O path."""
        return f"{self.name}-".startswith(f"{name}-") or name == OLDER and self.is_older

    @property
    def is_older(self) -> bool:
        return self.name.endswith(f"-{OLDER}")

    def seeded(self, seed: int) -> Batch:
        first = seed + self.seed_offset
        values = self.counts | {"LUNFS_FIRST_SEED": first, "PROPTEST_RNG_SEED": first}
        path = {"LUNFS_FUSE_MINOR": "38" if self.is_older else ""}
        return replace(self.batch, env={name: str(value) for name, value in values.items()} | path)


def on_host(metadata: Metadata) -> Iterator[Batch]:
    taken: list[Suite] = []
    for name, tests in TESTS.items():
        suites: list[Suite] = []
        for test in tests.split():
            # The tests of a renamed suite run in `other`. A slice that is left without tests fails.
            with contextlib.suppress(UnknownName):
                suites += select(test, metadata)
        in_memory = all(suite.package in SIMULATION_PACKAGES or suite.name == UNIT for suite in suites)
        yield Batch(name, suites, taken, "simulations" if in_memory else "default")
        taken = taken + suites
    yield Batch("other", list(find_suites(metadata)), taken)


def in_guest(metadata: Metadata) -> Iterator[Batch]:
    tests = listed("guest", metadata)
    taken: list[Suite] = []
    for index in range(GUEST_SLICES):
        suites = tests[index::GUEST_SLICES]
        yield Batch(f"guest-{index + 1}", suites, taken, "guest", guest.KERNEL)
        taken = taken + suites


def all_slices(metadata: Metadata) -> Iterator[Slice]:
    counts = {name: int(os.environ.get(name, in_soak)) for name, (in_soak, _) in COUNTS.items()}
    for batch in [*on_host(metadata), *in_guest(metadata)]:
        if batch.name not in DIVIDED:
            yield Slice(batch, counts)
            if batch.name in BOTH_PATHS:
                on_mounts = [suite for suite in batch.suites if suite.folder]
                yield Slice(replace(batch, name=f"{batch.name}-{OLDER}", suites=on_mounts), counts)
            continue
        variable, parts = DIVIDED[batch.name]
        for index in range(parts):
            start, end = (counts[variable] * it // parts for it in (index, index + 1))
            is_older = index % 2 == 1 and any(suite.folder for suite in batch.suites)
            name = f"{batch.name}-{index + 1}" + f"-{OLDER}" * is_older
            yield Slice(replace(batch, name=name), counts | {variable: end - start}, start)
