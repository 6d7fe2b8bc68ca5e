"""Builds lunfs and its tests for arm64, and runs the tests of the group `guest` on an arm64 kernel."""

import json
import re
import shlex
from pathlib import Path

from launcher import Hardware, Lab, Timeout, host, image, qemu
from launcher.kernel import Kernel, arm64_kernel

TARGET = "aarch64-unknown-linux-gnu"
PACKAGES = ("gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross", "qemu-system-arm", "qemu-user-static")
# A directory of its own, because a cross build would replace the build scripts of a native one.
BUILD = host.REPOSITORY / "target/arm64"
CROSS = ("env", f"CARGO_TARGET_DIR={BUILD}", "CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc")
FSX = "fsx@0.3.2"
# The reasons for which a test may skip itself.
KERNEL_LIMITS = "needs Linux|the kernel cannot do it"
# As the profile `guest` of nextest.
TEST_SECONDS = 600


def prepare(kernel_name: str) -> Kernel:
    host.install_packages(PACKAGES)
    return arm64_kernel(kernel_name)


def build_tests() -> dict[str, Path]:
    """The programs by their names. The wrapper gives them the checks that they have in CI."""
    wrapper = f"RUSTC_WORKSPACE_WRAPPER={host.REPOSITORY}/tests/runner/rustc"
    messages = host.run(*CROSS, wrapper, "cargo", "build", "--workspace", "--profile=quick", f"--target={TARGET}",
                        "--test=mount-suites", "--bin=lunfs", "--message-format=json-render-diagnostics",
                        cwd=host.REPOSITORY)
    host.run(*CROSS, "cargo", "install", "--locked", "--debug", f"--target={TARGET}", f"--root={BUILD}", FSX)
    artifacts = [json.loads(line) for line in messages.splitlines()]
    return {it["target"]["name"]: Path(it["executable"]) for it in artifacts if it.get("executable")}


def selected(listing: str) -> dict[str, list[str]]:
    """The tests of `listing` that each line of the group selects."""
    names = re.findall(r"^(\S+): test$", listing, re.MULTILINE)
    lines = re.findall(r"^(\w+)(?:::(\w+))?$", (host.REPOSITORY / "tests/runner/lists/guest").read_text(), re.MULTILINE)
    patterns = [rf"\w+::{suite}::.*{text}" for suite, text in lines]
    return {pattern: [name for name in names if re.match(pattern, name)] for pattern in patterns}


def run_suite(lab: Lab, kernel_name: str, page_bytes: int) -> None:
    kernel = prepare(kernel_name)
    programs = build_tests()
    share = f"local,mount_tag=source,security_model=none,readonly=on,path={qemu.escape(host.REPOSITORY)}"
    scratch = image.empty_image(lab.directory)
    hardware = Hardware(disks=[scratch], memory_mib=3072, counted_time=True, qemu_arguments=["-virtfs", share])
    guest = lab.arm64_guest("guest", 1, kernel, hardware)
    guest.boot()
    # The tests have the paths of the source tree built in.
    source, tests = shlex.quote(str(host.REPOSITORY)), shlex.quote(str(programs["mount-suites"]))
    guest.run(f"mkdir -p {source} /scratch; mount -t 9p -o trans=virtio,msize=262144,ro,cache=loose source {source}")
    guest.run("mount /dev/vdb /scratch; chmod 1777 /scratch; modprobe loop")
    guest.run(shlex.join(["cp", str(BUILD / "bin/fsx"), str(programs["lunfs"]), "/usr/bin"]))
    system = guest.run("uname -srm").strip()
    lab.require(int(guest.run("getconf PAGESIZE")) == page_bytes, f"{system} has pages of {page_bytes} bytes")
    variables = "TMPDIR=/scratch LUNFS_SCRATCH=/scratch LUNFS_IN_GUEST=1 LUNFS_REPORTS_SKIPS=1"
    command = f"cd {source}/tests; {variables} LUNFS_BIN=/usr/bin/lunfs {tests}"
    for line, names in selected(guest.run(f"{command} --list")).items():
        if not names:
            lab.check(False, f"{line} selects no test")
        for name in names:
            try:
                result = guest.attempt(f"{command} --exact --nocapture {name} 2>&1", TEST_SECONDS)
            except Timeout as timeout:
                lab.check(False, str(timeout))
                continue
            skipped = re.search(r"(?:not run: |ignored, )(.*)", result.stdout)
            if skipped and result.status == 0 and re.search(KERNEL_LIMITS, skipped[1]):
                lab.note(f"skipped {name}: {skipped[1]}")
            else:
                has_passed = result.status == 0 and not skipped
                lab.check(has_passed, name if has_passed else f"{name}\n{result.stdout[-2000:]}")
