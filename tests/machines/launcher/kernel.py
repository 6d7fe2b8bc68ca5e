"""Debian's kernels, each with its modules and a minimal initramfs."""

import re
import shutil
import struct
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from . import cache, host
from .errors import Failure

# Each name stands for the highest version in these suites.
SUITES = {
    "5.10": ("bullseye", "bullseye-security"),
    "6.1": ("bookworm", "bookworm-security"),
    "6.12": ("trixie", "trixie-security"),
    "newest": ("sid", "experimental"),
}
# The same for arm64, with the flavour of the kernel. The first has pages of 4 KiB.
ARM64 = {"arm64": (SUITES["6.1"], "arm64"), "arm64-16k": (SUITES["6.12"], "arm64-16k")}
# How often the archive is asked for a newer version.
CHECK_SECONDS = 24 * 3600
BOOT_MODULES = ("virtio_pci", "virtio_blk", "crc32c_generic", "ext4", "9pnet_virtio", "9p", "virtio_console",
                "virtio_net", "fuse", "overlay")
# The rest of the boot is /host/guest/init, which can change without a new image.
INIT = """#!/busybox sh
set -e
/busybox mount -t devtmpfs dev /dev
for module in /modules/*; do /busybox insmod "$module"; done
if [ -n "$HOST_ROOT" ]; then
  /busybox mkdir /lower /disk
  /busybox mount -t 9p -o trans=virtio,version=9p2000.L,msize=262144,ro,cache=loose root /lower
  /busybox mount -t ext4 -o noatime /dev/vda /disk
  /busybox mkdir -p /disk/upper/scratch /disk/work /disk/scratch
  /busybox chmod 1777 /disk/scratch
  /busybox mount -t overlay -o lowerdir=/lower,upperdir=/disk/upper,workdir=/disk/work root /root
  /busybox mount --bind /disk/scratch /root/scratch
else
  /busybox mount -t ext4 -o noatime /dev/vda /root
fi
/busybox mkdir -p /root/host
/busybox mount -t 9p -o trans=virtio,version=9p2000.L,msize=262144,ro host /root/host
/busybox mount --move /dev /root/dev
exec /busybox switch_root /root /bin/sh /host/guest/init
"""


@dataclass(frozen=True)
class Kernel:
    image: Path
    initramfs: Path
    modules: Path
    is_arm64: bool = False


def kernel(name: str) -> Kernel:
    """`name` is a key of SUITES, or a Debian suite."""
    if name not in SUITES and not re.fullmatch(r"[a-z]+(-[a-z]+)?", name):
        raise Failure(f"unknown kernel {name}; use {', '.join(SUITES)} or the name of a Debian suite")
    return _cached(name, SUITES.get(name, (name,)), "amd64")


def arm64_kernel(name: str) -> Kernel:
    """`name` is a key of ARM64."""
    return _cached(name, *ARM64[name])


def _cached(name: str, suites: tuple[str, ...], flavour: str) -> Kernel:
    link = cache.path_of(f"current-{name}", (BOOT_MODULES, INIT))
    if not link.exists() or not 0 <= time.time() - link.lstat().st_mtime < CHECK_SECONDS:
        host.run("ln", "--symbolic", "--force", "--no-dereference", _current(suites, flavour).name, link)
    path = link.resolve()
    return Kernel(path / "vmlinux", path / "initramfs", path / "lib/modules", flavour != "amd64")


def _current(suites: tuple[str, ...], flavour: str) -> Path:
    """The cache entry of the highest version in `suites`, which apt finds with state of its own."""
    architecture = flavour.partition("-")[0]
    with tempfile.TemporaryDirectory() as work:
        options = [*host.apt_options(Path(work), *suites), "-o", "Dir::State::status=/dev/null"]
        options += ["-o", f"Dir::Cache::pkgcache={work}/packages.bin"]
        options += ["-o", f"APT::Architecture={architecture}", "-o", f"APT::Architectures={architecture}"]
        host.run("apt-get", *options, "--error-on=any", "update")
        version = host.run("apt-cache", *options, "madison", f"linux-image-{flavour}").split("|")[1].strip()
        name = f"kernel-{version}" if flavour == "amd64" else f"kernel-{flavour}-{version}"
        return cache.entry(name, (BOOT_MODULES, INIT), lambda path: _build(path, options, flavour, version))


def _build(directory: Path, options: list[str], flavour: str, version: str) -> None:
    work = directory / "work"
    work.mkdir()
    tree = _download(work, options, f"linux-image-{flavour}={version}")
    (directory / "lib").mkdir()
    next(tree.glob("**/lib/modules")).rename(directory / "lib/modules")
    release = next((directory / "lib/modules").iterdir()).name
    host.run("depmod", "--basedir", directory, release)
    image = next(path for path in directory.glob("**/vmlinuz*") if path.is_file())
    if flavour == "amd64":
        _decompress(image, directory / "vmlinux")
    else:
        image.rename(directory / "vmlinux")
    _initramfs(directory, release, work / "initramfs", next(tree.glob("**/bin/busybox")))
    shutil.rmtree(work)


def _download(work: Path, options: list[str], metapackage: str) -> Path:
    """Unpacks the packages of a kernel, and a busybox for its architecture."""
    packages = [metapackage]
    for package in packages:
        depends = host.run("apt-cache", *options, "depends", package)
        found = re.findall(r"Depends: (linux-(?:image|binary|modules)-\d\S+)", depends)
        packages.extend(name for name in found if name not in packages)
    host.run("apt-get", *options, "download", *packages[1:], "busybox-static", cwd=work)
    for package_file in work.glob("*.deb"):
        host.run("dpkg", "--extract", package_file, work / "tree")
    return work / "tree"


def _decompress(bzimage: Path, output: Path) -> None:
    """Extracts the ELF kernel, which QEMU boots directly. An emulated CPU would take seconds for this on each boot."""
    data = bzimage.read_bytes()
    # The x86 boot protocol: setup_sects, payload_offset and payload_length. The payload ends with its size.
    offset, length = struct.unpack_from("<II", data, 0x248)
    start = (data[0x1F1] + 1) * 512 + offset
    payload = data[start:start + length - 4]
    program = "xz" if payload.startswith(b"\xfd7zXZ") else "zstd"
    output.write_bytes(subprocess.run([program, "-dc"], input=payload, stdout=subprocess.PIPE, check=True).stdout)


def _initramfs(directory: Path, release: str, tree: Path, busybox: Path) -> None:
    for name in ("dev", "root", "modules"):
        (tree / name).mkdir(parents=True)
    shutil.copy(busybox, tree)
    (tree / "init").write_text(INIT)
    (tree / "init").chmod(0o755)
    # No check of the status: a module may be built in, or absent from this release.
    plan = subprocess.run(["modprobe", "-d", directory, "-S", release, "--show-depends", "--all", *BOOT_MODULES],
                          capture_output=True, text=True, check=False).stdout
    for number, path in enumerate(dict.fromkeys(re.findall(r"^insmod (\S+)", plan, re.MULTILINE))):
        copy = shutil.copy(path, tree / f"modules/{number:02}-{Path(path).name}")
        if path.endswith(".xz"):
            host.run("xz", "--decompress", copy)
    names = "\n".join(str(path.relative_to(tree)) for path in sorted(tree.rglob("*")))
    host.run("cpio", "--create", "--format=newc", "-O", directory / "initramfs", cwd=tree, stdin=names)
