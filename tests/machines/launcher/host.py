"""Commands and Debian packages of the machine that runs the guests."""

import os
import platform
import shlex
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from .errors import Failure

REPOSITORY = Path(__file__).resolve().parents[3]
PACKAGES = (
    "binutils", "busybox-static", "cpio", "debian-archive-keyring", "e2fsprogs", "fdisk", "gfs2-utils", "kmod",
    "mmdebstrap", "openssl", "qemu-system-x86", "xz-utils", "zstd",
)


def run(*command: str | Path, cwd: Path | None = None, stdin: str = "") -> str:
    """Returns the standard output of a command that must succeed."""
    done = subprocess.run(command, cwd=cwd, input=stdin, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode != 0:
        output = (done.stdout + done.stderr)[-4000:]
        raise Failure(f"{shlex.join(map(str, command))} exited with status {done.returncode}:\n{output}")
    return done.stdout


def suite() -> str:
    """The Debian release of this machine. Guests run the same one, so that programs built here run there."""
    release = platform.freedesktop_os_release()
    if release["ID"] != "debian" or "VERSION_CODENAME" not in release or platform.machine() != "x86_64":
        raise Failure("the guests need a Debian release on x86-64 as their host; use a Debian container")
    return release["VERSION_CODENAME"]


def mirror(security: bool = False) -> str:
    """The Debian archive, or security archive, that apt on this machine is configured to use."""
    name = suite() + "-security" * security
    query = ("apt-get", "indextargets", "--format", "$(REPO_URI)", "Origin: Debian", f"Codename: {name}")
    if not run(*query).split():
        run("apt-get", "update")
    found = run(*query).split()
    if not found:
        raise Failure(f"apt has no source for Debian {name}; add one to /etc/apt/sources.list.d")
    return found[0]


def install_packages(packages: Sequence[str] = PACKAGES) -> None:
    """Installs those of `packages` that are missing."""
    listing = run("dpkg-query", "--show", "--showformat", "${db:Status-Status} ${Package}\n").splitlines()
    missing = [name for name in packages if f"installed {name}" not in listing]
    if not missing:
        return
    if os.geteuid() != 0:
        raise Failure(f"packages are missing; run as root, or: apt-get install {' '.join(missing)}")
    print(f"installing {' '.join(missing)}", flush=True)
    run("apt-get", "update")
    install = ("env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "install", "--yes", "--no-install-recommends")
    # qemu-utils from backports conflicts with the release's own qemu-system.
    emulators = [name for name in missing if name.startswith("qemu-system-")]
    if emulators and "installed qemu-utils" in listing and "~bpo" in run("dpkg-query", "--show", "qemu-utils"):
        # apt on this machine may no longer have a source for backports.
        with tempfile.TemporaryDirectory() as work:
            options = apt_options(Path(work), suite(), f"{suite()}-backports")
            run("apt-get", *options, "--error-on=any", "update")
            run(*install, *options, "--target-release", f"{suite()}-backports", *emulators)
    run(*install, *missing)


def apt_options(work: Path, *suites: str) -> list[str]:
    """Options that make apt use only these Debian suites, and keep its lists and downloads in `work`."""
    for name in ("lists/partial", "cache/archives/partial"):
        (work / name).mkdir(parents=True)
    source = "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]"
    lines = (f"{source} {mirror(name.endswith('-security'))} {name} main\n" for name in suites)
    (work / "sources.list").write_text("".join(lines))
    settings = (f"Dir::Etc::sourcelist={work}/sources.list", "Dir::Etc::sourceparts=/dev/null",
                f"Dir::State::lists={work}/lists", f"Dir::Cache={work}/cache")
    return [word for setting in settings for word in ("-o", setting)]


def prepare() -> None:
    """Sets up the launcher's process and installs missing packages."""
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    suite()
    install_packages()


def scratch_directory() -> Path:
    return Path(tempfile.mkdtemp(prefix="lunfs-vm-", dir=os.environ.get("LUNFS_SCRATCH"))).resolve()
