"""The ways in which guests can share a disk image."""

import contextlib
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from . import network
from .guest import Guest, Hardware
from .lab import Lab
from .waiting import concurrently

IQN = "iqn.2026-01.invalid.lunfs"
TARGET_NUMBER = 101


class VirtioDisk:
    """A disk without reservations."""

    device = "/dev/vdb"
    partition = "/dev/vdb1"

    def __init__(self, image: Path) -> None:
        self.images = [image]

    def boot(self, nodes: Sequence[Guest]) -> None:
        concurrently(Guest.boot, nodes)

    @contextlib.contextmanager
    def stalled(self, node: Guest) -> Iterator[None]:
        """Throttles the node to one byte a second: after the next request, all others wait."""
        unlimited = {"device": "disk0", "bps_rd": 0, "bps_wr": 0, "iops": 0, "iops_rd": 0, "iops_wr": 0}
        node.monitor("block_set_io_throttle", bps=1, **unlimited)
        yield
        node.monitor("block_set_io_throttle", bps=0, **unlimited)


class IscsiDisk:
    """A LUN of LIO or tgt, exported by a guest of its own. With two portals, nodes use it through dm-multipath."""

    def __init__(self, lab: Lab, image: Path, kind: str, multipath: bool) -> None:
        self.images: list[Path] = []
        self.device = "/dev/mapper/shared" if multipath else "/dev/sda"
        self.partition = "/dev/mapper/shared-part1" if multipath else "/dev/sda1"
        self.target = lab.guest("target", TARGET_NUMBER, Hardware(disks=[image]))
        # Not the target's first address, so that a stall leaves other traffic of that guest alone.
        self.portals = [network.address(TARGET_NUMBER + 1 + path) for path in range(2 if multipath else 1)]
        self.iqn = f"{IQN}:disk"
        self._switch, self._kind = lab.switch, kind

    def boot(self, nodes: Sequence[Guest]) -> None:
        initiators = " ".join(f"{IQN}:{node.name}" for node in nodes)
        export = "/host/guest/iscsi-target " + shlex.join([self._kind, "/dev/vdb", self.iqn, initiators, *self.portals])
        self.target.on_boot.append(lambda target: target.run(export))
        concurrently(Guest.boot, [self.target, *nodes])
        concurrently(self._log_in, nodes)
        for node in nodes:
            node.on_boot.append(self._log_in)

    def cut_path(self, node: Guest, path: int) -> None:
        """Drops the node's packets to and from `portals[path]`."""
        self._switch.cut(node.address, self.portals[path])

    def restore_path(self, node: Guest, path: int) -> None:
        self._switch.restore(node.address, self.portals[path])

    @contextlib.contextmanager
    def stalled(self, node: Guest) -> Iterator[None]:
        """Cuts all paths. open-iscsi holds requests for 120 s, and logs in again afterwards."""
        for path in range(len(self.portals)):
            self.cut_path(node, path)
        yield
        for path in range(len(self.portals)):
            self.restore_path(node, path)

    def _log_in(self, node: Guest) -> None:
        node.run(shlex.join(["/host/guest/iscsi-login", self.iqn, f"{IQN}:{node.name}", *self.portals]), 240)
