"""The root filesystem of the guests: Debian without a kernel or lunfs, and usually without an init system."""

import shutil
from pathlib import Path

from . import cache, host

PACKAGES = (
    "acl", "apache2", "attr", "busybox", "corosync", "curl", "dlm-controld", "dmsetup", "e2fsprogs", "fdisk",
    "fence-agents", "fuse3", "gfs2-utils", "ipmitool", "iproute2", "kmod", "lvm2", "multipath-tools", "open-iscsi",
    "procps", "python3", "python3-lmdb", "python3-requests", "sg3-utils", "sqlite3", "strace", "tgt", "udev",
)
SYSTEMD_PACKAGES = (
    "apache2", "busybox", "curl", "dbus", "iproute2", "kmod", "lvm2", "multipath-tools", "postgresql", "procps",
    "python3", "systemd-sysv", "udev",
)
OPTIONS = (
    "--variant=apt",
    "--dpkgopt=force-unsafe-io",
    "--dpkgopt=path-exclude=/usr/share/doc/*",
    "--dpkgopt=path-exclude=/usr/share/locale/*",
)


def root_image() -> Path:
    """An ext4 image. Each boot writes to a temporary overlay, so runs can share it."""
    return cache.entry("root", (host.suite(), PACKAGES, OPTIONS), lambda path: build(path, PACKAGES)) / "root.img"


def systemd_image(suite: str) -> Path:
    """An ext4 image of this Debian release with systemd."""
    recipe = (suite, SYSTEMD_PACKAGES, OPTIONS)
    return cache.entry("systemd", recipe, lambda path: build(path, SYSTEMD_PACKAGES, suite)) / "root.img"


def empty_image(directory: Path) -> Path:
    """An empty, sparse ext4 image, for guests that use the files of the host."""
    path = directory / "empty.img"
    host.run("mkfs.ext4", "-q", "-O", "^has_journal,^metadata_csum", "-E", "lazy_itable_init=0", "-N", "262144", path,
             "32G")
    return path


def build(directory: Path, packages: tuple[str, ...], suite: str = "") -> None:
    """Makes `directory`/root.img."""
    archive, tree = directory / "root.tar", directory / "tree"
    # Through an archive: mmdebstrap then removes its own mounts and temporary tree, also after a failure.
    host.run("mmdebstrap", *OPTIONS, f"--include={','.join(packages)}", suite or host.suite(), archive, host.mirror())
    tree.mkdir()
    host.run("tar", "--extract", "--numeric-owner", "--exclude=./dev/*", "--file", archive, "--directory", tree)
    host.run("mkfs.ext4", "-q", "-O", "^has_journal,^metadata_csum", "-d", tree, directory / "root.img", "2G")
    shutil.rmtree(tree)
    archive.unlink()
