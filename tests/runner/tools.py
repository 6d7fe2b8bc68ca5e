"""Installs the programs that the tests and the linters need."""

import glob
import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

# Program, or pattern of a file: Debian package.
PACKAGES = {
    "apache2": "apache2",
    "blkid": "util-linux",
    "cc": "gcc",
    "chattr": "e2fsprogs",
    "diff": "diffutils",
    "faketime": "faketime",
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
# Large, and needed only by the tests whose names start with that pattern.
TEST_PACKAGES = {
    "csi_driver|endings": {"strace": "strace"},
    "fence_command.*real_agents": {"fence_pve": "fence-agents"},
    "incidents": {
        "/usr/include/fuse3/fuse_lowlevel.h": "libfuse3-dev",
        "nft": "nftables",
        "nginx": "nginx-light",
        "pkg-config": "pkg-config",
        "redis-server": "redis-server",
    },
    "incidents.*recipes": {
        "busybox": "busybox-static",
        "crun": "crun",
        "ganesha.nfsd": "nfs-ganesha-vfs",
        "podman": "podman",
    },
    "manual": {"/lib/systemd/systemd": "systemd", "/usr/lib/postgresql/*/bin/initdb": "postgresql"},
    "monitoring": {"tmux": "tmux"},
    "monitoring.*(page_shows|a_loss_shows)": {"chromium": "chromium"},
    "monitoring.*prometheus": {"prometheus": "prometheus", "promtool": "prometheus"},
    "packages": {
        "dpkg-shlibdeps": "dpkg-dev",
        "lintian": "lintian",
        "ocf-tester": "resource-agents",
        "rpmbuild": "rpm",
        "xmllint": "libxml2-utils",
    },
    "program_failures": {"/usr/lib/postgresql/*/bin/initdb": "postgresql"},
    "programs::mail": {"/usr/lib/dovecot/imap": "dovecot-imapd", "/usr/lib/dovecot/lmtp": "dovecot-lmtpd"},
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
TEST_CRATES = {"fsx": "programs::(io::fsx|mixed)", "pjdfstest": "pjdfstest::"}
CRATES = {"cargo-deny": "0.19.0", "cargo-nextest": "0.9.143", "fsx": "0.3.2", "pjdfstest": "0.2.2"}
PYTHON_TOOLS = {"mypy": "2.5.0", "ruff": "0.17.8"}


def absent(names: Iterable[str]) -> list[str]:
    return [name for name in names if not (glob.glob(name) if "/" in name else shutil.which(name))]


def install_packages(wanted: dict[str, str]) -> list[str]:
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


def install_crates(names: list[str], root: Path) -> None:
    """Builds crates into `root`/bin."""
    print("installing", *names)
    command = ["cargo", "install", "--quiet", "--locked", "--debug", f"--root={root}", f"--target-dir={root}/build"]
    command += ["--config", "profile.dev.debug=false", *(f"{name}@{CRATES[name]}" for name in names)]
    subprocess.check_call(command, env=os.environ | {"CARGO_INCREMENTAL": "0", "RUSTC_WORKSPACE_WRAPPER": ""})


def install_cargo_deny(root: Path) -> Path:
    """Installs the pinned version below `root`, and returns the program's path. Building it takes minutes."""
    version = CRATES["cargo-deny"]
    target = root / f"cargo-deny-{version}"
    program = target / "bin/cargo-deny"
    if not program.exists() and shutil.which("micromamba"):
        create = ["micromamba", "create", "--quiet", "--yes", "--override-channels", "--channel", "conda-forge"]
        subprocess.call([*create, "--prefix", target, f"cargo-deny={version}"])
    if not program.exists():
        install_crates(["cargo-deny"], target)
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
