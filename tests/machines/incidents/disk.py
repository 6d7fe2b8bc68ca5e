"""The shared disk: tests/bench/slow-disk.c, with a path for each machine."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from shell import HERE, sh


@dataclass(frozen=True)
class Model:
    latency_us: int
    iops: int
    mib_per_s: int
    # The longest waits that lunfs may cause on this disk.
    takeover_s: float
    restart_s: float
    commit_s: float

    def __str__(self) -> str:
        return f"{self.latency_us / 1000:g} ms, {self.iops:,} IOPS, {self.mib_per_s} MiB/s"


MODELS = {
    "slow": Model(2000, 500, 60, takeover_s=15, restart_s=3, commit_s=2),
    "medium": Model(2000, 1000, 60, takeover_s=15, restart_s=3, commit_s=2),
    "fast": Model(1000, 3000, 125, takeover_s=12, restart_s=2, commit_s=1),
}


class Disk:
    def __init__(self, image: Path, model: Model) -> None:
        self.image = image
        self.model = model
        self.paths = image.with_name("paths")
        self.attached: list[Path] = []
        self.paths.mkdir()
        program = image.with_name("slow-disk")
        sh(f"cc -O2 '{HERE}/../../bench/slow-disk.c' -o {program} $(pkg-config --cflags --libs fuse3)")
        sh(f"{program} {image} {self.paths}")
        self.control(f"{model.latency_us} {model.iops} {model.mib_per_s}")

    def control(self, line: str) -> None:
        (self.paths / "control").write_text(line)

    def attach(self, number: int) -> str:
        """Returns a loop device on that path, which lasts as long as this process."""
        self.attached.append(self.paths / str(number))
        device = sh(f"losetup --find --show --direct-io=on {self.attached[-1]}")
        os.open(device, os.O_RDONLY)
        # This takes effect at the last close.
        sh(f"losetup --detach {device}")
        return device

    def set_fault(self, number: int, fault: str) -> None:
        """`fault` is "fail", "hang" or empty."""
        self.control(f"path {number} {fault or 'ok'}")

    def grow(self, mib: int) -> None:
        size = self.image.stat().st_size + (mib << 20)
        for path in self.attached:
            os.truncate(path, size)
