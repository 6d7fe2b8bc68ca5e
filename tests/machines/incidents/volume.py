"""Makes the image of a volume with a tree of small files, before the disk's limits apply."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path

from shell import sh

# Too large to be stuffed.
CONTENT = b"x" * 4000
FILES_PER_DIRECTORY = 500
ARCHIVE = "tree.tar"


def tree_mib(files: int) -> int:
    return files // 120 + 1


def make_archive(archive: Path, files: int, has_spacers: bool) -> None:
    with tarfile.open(archive, "w", format=tarfile.GNU_FORMAT) as tar:
        for number in range(files):
            member = tarfile.TarInfo(f"{number // FILES_PER_DIRECTORY}/{number % FILES_PER_DIRECTORY}")
            member.size = len(CONTENT)
            tar.addfile(member, io.BytesIO(CONTENT))
            if has_spacers:
                tar.addfile(tarfile.TarInfo(f"{member.name}.spacer"))


def make_image(image: Path, mib: int, journals: int, journal_mib: int, files: int) -> None:
    """Puts the files into the directory `tree`, and leaves their archive beside the image.

    As on an aged volume, deleted files separate the dinodes, so a checkpoint cannot merge its writes."""
    archive = image.with_name(ARCHIVE)
    make_archive(archive, files, has_spacers=True)
    sh(f"truncate -s {mib}M {image} && lunfs mkfs -q -j {journals} -J {journal_mib} {image}")
    script = f"""mount -t tmpfs run /run; mkdir /run/new; lunfs mount -o single {image} /run/new
        mkdir /run/new/tree; tar -C /run/new/tree -xf {archive}
        find /run/new/tree -name "*.spacer" -delete; lunfs umount /run/new"""
    sh(f"unshare --mount sh -ec '{script}'")
    make_archive(archive, files, has_spacers=False)
