"""Guests with a shared disk and a lunfs volume on it."""

import json
import shlex
import subprocess
from typing import Any, Literal

from . import host, programs
from .disks import IscsiDisk, VirtioDisk
from .guest import Guest, Hardware
from .lab import Lab

MOUNT_POINT = "/mydata"
DISK_BYTES = 1 << 30
PARTITION_START = 1 << 20


class Cluster:
    """Boots `nodes`, named node1, node2 and so on. A node that boots again sees the disk, but has not mounted it."""

    def __init__(self, lab: Lab, count: int, disk: Literal["virtio", "lio", "gateways", "tgt"] = "virtio", *,
                 partition: bool = False, multipath: bool = False, watchdog: bool = False) -> None:
        if multipath and disk == "virtio":
            raise ValueError("multipath needs an iSCSI disk")
        self._lab = lab
        self._offset = PARTITION_START if partition else 0
        self.image = lab.directory / "disk.img"
        with open(self.image, "xb") as file:
            file.truncate(DISK_BYTES)
        if partition:
            host.run("sfdisk", "--quiet", self.image, stdin=f"label: dos\nstart={PARTITION_START // 512}\n")
        self.disk = VirtioDisk(self.image) if disk == "virtio" else IscsiDisk(lab, self.image, disk, multipath)
        # The volume's device in the guests.
        self.device = self.disk.partition if partition else self.disk.device
        hardware = Hardware(disks=self.disk.images, watchdog=watchdog)
        self.nodes = [lab.guest(f"node{number}", number, hardware) for number in range(1, count + 1)]
        self.disk.boot(self.nodes)
        lab.note(f"{count} nodes have booted; {self.device} is on {disk}")

    def format(self) -> None:
        self.nodes[0].run(f"mkfs.lunfs -q -K -j {len(self.nodes)} -J 8 {self.device}")

    def mount(self, node: Guest, options: str = "defaults") -> str:
        """Returns the warnings that mount(8) prints."""
        command = f"LUNFS_LOG=info mount -t lunfs -o {shlex.quote(options)} {self.device} {MOUNT_POINT} 2>&1"
        return node.run(command, 180)

    def unmount(self, node: Guest) -> None:
        node.run(f"umount {MOUNT_POINT}")

    def status(self, node: Guest) -> Any:
        return json.loads(node.run(f"lunfs status --json {MOUNT_POINT}"))

    def check_volume(self) -> None:
        """Checks the volume with fsck.gfs2 and fsck.lunfs on the host. No node may have it mounted."""
        volume = self._lab.directory / "volume.img"
        host.run("dd", f"if={self.image}", f"of={volume}", "bs=1M", f"skip={self._offset >> 20}", "conv=sparse")
        host.run(host.REPOSITORY / "tests/clear-mark", volume)
        # fsck.gfs2 reports a dirty journal only on its standard error.
        for name, command in (("fsck.gfs2", ["fsck.gfs2"]), ("fsck.lunfs", [str(programs.lunfs()), "fsck", "-f"])):
            done = subprocess.run([*command, "-n", volume], capture_output=True, text=True, timeout=300, check=False)
            (self._lab.directory / f"{name}.log").write_text(done.stdout + done.stderr)
            self._lab.check(done.returncode == 0 and not done.stderr, f"{name} -n finds the volume clean")
