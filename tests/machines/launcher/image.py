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
ARM64_PACKAGES = (
    "acl", "attr", "busybox", "e2fsprogs", "fuse3", "gfs2-utils", "iproute2", "kmod", "mawk", "mount", "procps",
    "python3", "sqlite3", "strace",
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


def systemd_image(suite: str, extra: tuple[str, ...] = ()) -> Path:
    """An ext4 image of this Debian release with systemd, and with the packages `extra`."""
    packages = SYSTEMD_PACKAGES + extra
    return cache.entry("systemd", (suite, packages, OPTIONS), lambda path: build(path, packages, suite)) / "root.img"


def arm64_image() -> Path:
    """An ext4 image for arm64. Its packages are only unpacked, because their scripts would need an emulator."""
    options = (
        "--variant=extract", "--architectures=arm64", "--include=?essential",
        "--hook-dir=/usr/share/mmdebstrap/hooks/merged-usr",
        '--extract-hook=cd "$1"; for name in passwd group; do cp usr/share/base-passwd/$name.master etc/$name; done',
        '--extract-hook=cd "$1"; ln -s mawk usr/bin/awk; mkdir -p usr/local/sbin mnt',
    )
    recipe = (host.suite(), ARM64_PACKAGES, options)
    return cache.entry("arm64", recipe, lambda path: build(path, ARM64_PACKAGES, options=options)) / "root.img"


def empty_image(directory: Path) -> Path:
    """An empty, sparse ext4 image, for guests that use the files of the host."""
    path = directory / "empty.img"
    host.run("mkfs.ext4", "-q", "-O", "^has_journal,^metadata_csum", "-E", "lazy_itable_init=0", "-N", "262144", path,
             "32G")
    return path


def build(directory: Path, packages: tuple[str, ...], suite: str = "", options: tuple[str, ...] = OPTIONS) -> None:
    """Makes `directory`/root.img."""
    archive, tree = directory / "root.tar", directory / "tree"
    # Through an archive: mmdebstrap then removes its own mounts and temporary tree, also after a failure.
    host.run("mmdebstrap", *options, f"--include={','.join(packages)}", suite or host.suite(), archive, host.mirror())
    tree.mkdir()
    host.run("tar", "--extract", "--numeric-owner", "--exclude=./dev/*", "--file", archive, "--directory", tree)
    host.run("mkfs.ext4", "-q", "-O", "^has_journal,^metadata_csum", "-d", tree, directory / "root.img", "3G")
    shutil.rmtree(tree)
    archive.unlink()
