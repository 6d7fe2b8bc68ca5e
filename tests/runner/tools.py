"""Installs the programs that the tests and the linters need."""

import contextlib
import fcntl
import glob
import os
import shutil
import subprocess
import sys
from pathlib import Path

# Program, or pattern of a file: Debian package.
PACKAGES = {
    "apache2": "apache2",
    "blkid": "util-linux",
    "cc": "gcc",
    "chattr": "e2fsprogs",
    "diff": "diffutils",
    "fio": "fio",
    "fsck.gfs2": "gfs2-utils",
    "fusermount3": "fuse3",
    "getfacl": "acl",
    "getfattr": "attr",
    "git": "git",
    "ip": "iproute2",
    "losetup": "mount",
    "pgrep": "procps",
    "qemu-img": "qemu-utils",
    "rsync": "rsync",
    "setcap": "libcap2-bin",
    "xz": "xz-utils",
    "zstd": "zstd",
}
# Large, and needed only by the suite of that name.
SUITE_PACKAGES = {
    "csi_driver": {"strace": "strace"},
    "monitoring": {"chromium": "chromium", "prometheus": "prometheus", "promtool": "prometheus", "tmux": "tmux"},
    "packages": {
        "dpkg-shlibdeps": "dpkg-dev",
        "lintian": "lintian",
        "ocf-tester": "resource-agents",
        "rpmbuild": "rpm",
        "xmllint": "libxml2-utils",
    },
    "program_failures": {"/usr/lib/postgresql/*/bin/initdb": "postgresql"},
    "service_database": {"/lib/systemd/systemd": "systemd", "/usr/lib/postgresql/*/bin/initdb": "postgresql"},
    "service_supervision": {"nginx": "nginx-light"},
    "service_units": {"/lib/systemd/systemd": "systemd"},
}
FULL_PACKAGES = {
    "/usr/lib/postgresql/*/bin/initdb": "postgresql",
    "/usr/src/linux-source-*.tar.xz": "linux-source",
    "nginx": "nginx-light",
    "stress-ng": "stress-ng",
}
CRATES = {"cargo-deny": "0.19.0", "cargo-nextest": "0.9.143", "fsx": "0.3.2", "pjdfstest": "0.2.2"}
PYTHON_TOOLS = {"mypy": "2.5.0", "ruff": "0.17.8"}


def absent(names):
    return [name for name in names if not (glob.glob(name) if "/" in name else shutil.which(name))]


@contextlib.contextmanager
def apt_lock():
    """Lets concurrent runs install packages one after the other."""
    with open(__file__) as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


@apt_lock()
def install_packages(wanted):
    """Returns the names that are still missing, which happens only for a user other than root or without apt-get."""
    missing = absent(wanted)
    if not missing or os.geteuid() != 0 or not shutil.which("apt-get"):
        return missing
    packages = sorted({wanted[name] for name in missing})
    print("installing", *packages)
    install = ["apt-get", "install", "-y", "-q", "--no-install-recommends", *packages]
    options = {"env": os.environ | {"DEBIAN_FRONTEND": "noninteractive"}, "stdout": subprocess.DEVNULL}
    if subprocess.call(install, stderr=subprocess.DEVNULL, **options) != 0:
        subprocess.call(["apt-get", "update", "-q"], **options)
        if subprocess.call(install, **options) != 0:
            sys.exit(f"tests/run: apt-get could not install {' '.join(packages)}")
    return []


def start_crate_installation(names, root):
    """Builds crates into `root`/bin in the background. The process holds a lock on `root`/lock until it ends."""
    root.mkdir(parents=True, exist_ok=True)
    print("installing", *names)
    command = ["cargo", "install", "--quiet", "--locked", "--debug", "--root", root, "--target-dir", root / "build"]
    command += ["--config", "profile.dev.debug=false", *(f"{name}@{CRATES[name]}" for name in names)]
    with open(root / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return subprocess.Popen(command, pass_fds=[lock.fileno()], env=os.environ | {"CARGO_INCREMENTAL": "0"})


def install_cargo_deny(root: Path) -> Path:
    """Installs the pinned version below `root`, and returns the program's path. Building it takes minutes."""
    version = CRATES["cargo-deny"]
    target = root / f"cargo-deny-{version}"
    program = target / "bin/cargo-deny"
    if not program.exists() and shutil.which("micromamba"):
        create = ["micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
        subprocess.call([*create, "--prefix", target, f"cargo-deny={version}"])
    if not program.exists():
        start_crate_installation(["cargo-deny"], target).wait()
    return program


def install_python_tool(name: str, root: Path) -> list[str]:
    """Installs the pinned version below `root`, and returns the command that runs it."""
    target = root / f"{name}-{PYTHON_TOOLS[name]}"
    if not (target / "bin" / name).exists():
        pip = [sys.executable, "-m", "pip"]
        if subprocess.call([*pip, "--version"], stdout=subprocess.DEVNULL) != 0:
            install_packages({"/usr/bin/pip3": "python3-pip"})
        install = [*pip, "install", "--quiet", "--disable-pip-version-check", "--no-compile", "--target", str(target)]
        subprocess.call([*install, f"{name}=={PYTHON_TOOLS[name]}"])
    return ["env", f"PYTHONPATH={target}", str(target / "bin" / name)]
