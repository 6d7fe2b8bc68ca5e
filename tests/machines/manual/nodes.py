"""Simulated machines on one switch. Each has its own root, processes and journal, and the shared disk as /dev/sdb."""

from __future__ import annotations

import contextlib
import itertools
import os
import pty
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Callable

HERE = Path(__file__).resolve().parent
# Only a fault or an overloaded host reaches this limit; the longest wait, for an eviction, takes about 10 s.
WAIT_SECONDS = 60
# A mount soon after a boot waits for its peers instead of failing.
UPTIME_SECONDS = 9000
# The pages are wrapped at 120 columns, and an example in a list is indented.
COLUMNS = 116
ENVIRONMENT = {
    "PATH": "/usr/local/sbin:/usr/sbin:/usr/bin:/sbin:/bin",
    "HOME": "/root",
    "LC_ALL": "C.UTF-8",
    "TZ": "UTC",
    # No colours, progress bars or pager.
    "TERM": "dumb",
    "PAGER": "cat",
}
SWITCH_NUMBERS = itertools.count()
# Runs the remaining arguments in the control group $0.
IN_GROUP = ["sh", "-ec", 'mkdir -p "$0"; echo $$ >"$0/cgroup.procs"; exec "$@"']


def on_host(command: str) -> str:
    return subprocess.check_output(command, shell=True, text=True, env=ENVIRONMENT).strip()


def until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain until {description}"
        time.sleep(0.1)


class Node:
    def __init__(self, number: int, work: Path, group: Path, switch: str, lunfs: Path) -> None:
        self.name = f"node{number}"
        self.group = group / self.name
        self.port = f"{switch}-{number}"
        self.disk = on_host(f"losetup --find --show --direct-io=on {work}/disk")
        self.holder = os.open(self.disk, os.O_RDONLY)
        # This takes effect at the last close, so the device cannot outlive the test.
        on_host(f"losetup --detach {self.disk}")
        (work / self.name).mkdir()
        uptime_offset = UPTIME_SECONDS - int(time.clock_gettime(time.CLOCK_BOOTTIME))
        unshare = f"unshare --mount --uts --net --ipc --pid --cgroup --time --boottime={uptime_offset} --fork".split()
        boot = [str(HERE / "boot"), self.name, str(work / self.name), self.disk, str(lunfs)]
        command = [*IN_GROUP, str(self.group), *unshare, *boot]
        self.outer = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=ENVIRONMENT)
        assert self.outer.stdout
        first_line = self.outer.stdout.readline().decode()
        assert first_line == "ready\n", f"{self.name} does not boot: {first_line}"
        self.init = int(on_host(f"pgrep --parent {self.outer.pid}"))
        on_host(f"ip link add {self.port} up master {switch} type veth peer name eth0 netns {self.init}")
        self.must(f"ip address add 192.0.2.{number}/24 dev eth0; ip link set eth0 up")

    def enter(self, command: str, group: str) -> list[str]:
        nsenter = ["nsenter", "--all", f"--target={self.init}", "--wdns=/root"]
        return [*IN_GROUP, str(self.group / group), *nsenter, "setsid", "bash", "-o", "pipefail", "-ec", command]

    def run(self, command: str) -> tuple[int, str]:
        """Runs a command as in a login on a terminal, and returns its exit status and its output."""
        screen, terminal = pty.openpty()
        subprocess.run(["stty", "-opost", "cols", str(COLUMNS), "rows", "100"], stdin=terminal, check=True)
        limited = ["timeout", "--signal=KILL", str(WAIT_SECONDS), *self.enter(command, "session-1.scope")]
        process = subprocess.Popen(limited, stdin=subprocess.DEVNULL, stdout=terminal, stderr=terminal, env=ENVIRONMENT)
        os.close(terminal)
        output = b""
        # A read fails with EIO once no process has the terminal open.
        with contextlib.suppress(OSError):
            while chunk := os.read(screen, 65536):
                output += chunk
        os.close(screen)
        return process.wait(), "".join(f"{line.rstrip()}\n" for line in output.decode().splitlines())

    def must(self, command: str) -> str:
        status, output = self.run(command)
        assert status == 0, f"{self.name}# {command}\n{output}exit status {status}"
        return output.strip()

    def wait_for(self, command: str) -> None:
        until(f"this succeeds on {self.name}: {command}", lambda: self.run(command)[0] == 0)

    def start(self, unit: str, command: str) -> subprocess.Popen[bytes]:
        """Starts a program in the background, in a control group of its own."""
        null = subprocess.DEVNULL
        return subprocess.Popen(self.enter(command, unit), stdin=null, stdout=null, stderr=null, env=ENVIRONMENT)

    def path(self, name: str) -> Path:
        return Path(f"/proc/{self.init}/root{name}")

    def write(self, name: str, text: str, mode: int = 0o644) -> None:
        self.path(name).write_text(text)
        self.path(name).chmod(mode)

    def start_systemd(self) -> None:
        self.start("boot", (HERE / "start-systemd").read_text())
        self.wait_for("test -x /usr/local/sbin/systemctl; systemctl is-system-running")

    def power_off(self) -> None:
        if self.outer.poll() is not None:
            return
        on_host(f"ip link delete {self.port}")
        mounts = Path(f"/proc/{self.init}/mountinfo").read_text().splitlines()
        os.kill(self.init, signal.SIGKILL)
        # A process that waits for a FUSE request can outlast SIGKILL.
        for mount in mounts:
            if " - fuse" in mount and " /mydata " in mount:
                major, minor = map(int, mount.split()[2].split(":"))
                with contextlib.suppress(OSError):
                    Path(f"/sys/fs/fuse/connections/{major << 20 | minor}/abort").write_text("1")
        self.outer.wait(WAIT_SECONDS)
        os.close(self.holder)


def remove_group(group: Path) -> None:
    until("the machines' processes have ended", lambda: "populated 0" in (group / "cgroup.events").read_text())
    for directory, _, _ in os.walk(group, topdown=False):
        os.rmdir(directory)


@contextlib.contextmanager
def booted(count: int, lunfs: Path) -> Iterator[list[Node]]:
    """Boots machines that share an empty disk. The caller must have its own mount and network namespaces."""
    with contextlib.ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="lunfs-manual-")))
        on_host(f"mount -t tmpfs work {work}")
        stack.callback(on_host, f"umount --lazy --recursive {work}")
        on_host(f"truncate --size=10G {work}/disk; mkdir {work}/groups; mount -t cgroup2 none {work}/groups")
        switch = f"switch{next(SWITCH_NUMBERS)}"
        on_host(f"ip link add {switch} up type bridge")
        group = work / "groups" / work.name
        group.mkdir()
        stack.callback(remove_group, group)
        nodes = []
        for number in range(1, count + 1):
            nodes.append(Node(number, work, group, switch, lunfs))
            stack.callback(nodes[-1].power_off)
        yield nodes
