"""One QEMU process and its monitor."""

import functools
import json
import os
import platform
import re
import socket
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from .errors import Failure, PoweredOff
from .kernel import Kernel

OPTIONS = ("-nodefaults", "-no-user-config", "-display", "none", "-no-reboot")
PROGRAM = ("qemu-system-x86_64", "-machine", "q35,hpet=off,sata=off,smbus=off", *OPTIONS)
ARM64_PROGRAM = ("qemu-system-aarch64", "-machine", "virt,gic-version=3", *OPTIONS)
# The CPU of Graviton2 and Ampere Altra. It has all page sizes, and no pointer authentication, which is slow to emulate.
ARM64_EMULATION = ("-accel", "tcg,tb-size=256", "-cpu", "neoverse-n1")
EMULATION = ("-accel", "tcg,tb-size=256", "-cpu", "Nehalem,+rdrand")
KVM = ("-accel", "kvm", "-cpu", "host")
# While the CPU is busy, each instruction advances the guest's clocks by 4 ns. The TSC counts those nanoseconds.
# The RTC must follow them too: on a busy host it would run several times as fast, which lunfs takes for pauses.
COUNTED_TIME = ("-icount", "shift=2", "-rtc", "clock=vm")
COUNTED_TIME_OPTIONS = "tsc_early_khz=1000000"
CPU_INFO = Path("/proc/cpuinfo")
# QEMU is killed when the thread that started it exits. This thread lives as long as the launcher.
_PARENT = ThreadPoolExecutor(1)


@functools.cache
def accelerator(kernel: Kernel) -> tuple[str, ...]:
    """KVM if a kernel boots under it, as far as the search for its root: nested virtualisation often hangs instead."""
    if kernel.is_arm64:
        return ARM64_EMULATION
    if not os.access("/dev/kvm", os.R_OK | os.W_OK) or not re.search(r"\b(vmx|svm)\b", CPU_INFO.read_text()):
        return EMULATION
    probe = [*PROGRAM, *KVM, "-m", "256", "-kernel", str(kernel.image), "-serial", "stdio",
             "-append", "console=ttyS0 quiet panic=-1"]
    try:
        console = subprocess.run(probe, stdin=subprocess.DEVNULL, capture_output=True, timeout=20, check=False).stdout
    except subprocess.TimeoutExpired:
        return EMULATION
    return KVM if b"Unable to mount root fs" in console else EMULATION


def clock_options() -> str:
    """Kernel options that give a guest the frequency of the host's TSC, which QEMU passes through.

    On a busy host, the guest's own calibration can make its clock run ten times too fast.
    """
    # On x86, Linux derives BogoMIPS from the TSC: twice its frequency in MHz.
    found = re.search(r"^bogomips\s*: ([\d.]+)$", CPU_INFO.read_text(), re.MULTILINE)
    return f"tsc_early_khz={float(found[1]) * 500:.0f}" if found and platform.machine() == "x86_64" else ""


def escape(value: object) -> str:
    """Quotes a value for a comma-separated option."""
    return str(value).replace(",", ",,")


class Qemu:
    """The process exits when the guest powers off or resets."""

    def __init__(self, arguments: list[str], sockets: list[socket.socket], directory: Path,
                 program: tuple[str, ...] = PROGRAM) -> None:
        """Takes over `sockets`, which `arguments` name by file descriptor."""
        self._monitor, theirs = socket.socketpair()
        sockets = [*sockets, theirs]
        command = ["setpriv", "--pdeathsig", "KILL", *program, *arguments,
                   "-chardev", f"socket,id=monitor,fd={theirs.fileno()}", "-mon", "monitor,mode=control"]
        with open(directory / "qemu.log", "a") as log:
            self.process = _PARENT.submit(
                subprocess.Popen, command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                pass_fds=[end.fileno() for end in sockets], env={**os.environ, "TMPDIR": str(directory)},
            ).result()
        for end in sockets:
            end.close()
        self._monitor.settimeout(60)
        self._replies = self._monitor.makefile()
        self._lock = threading.RLock()
        self._negotiated = False

    def execute(self, command: str, **arguments: object) -> object:
        """Runs a QMP command."""
        with self._lock:
            if not self._negotiated:
                self._negotiated = True
                self.execute("qmp_capabilities")
            self._monitor.sendall(json.dumps({"execute": command, "arguments": arguments}).encode())
            for line in self._replies:
                reply = json.loads(line)
                if "error" in reply:
                    raise Failure(f"QEMU refused {command}: {reply['error']['desc']}")
                if "return" in reply:
                    return reply["return"]
        raise PoweredOff(f"QEMU exited during {command}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        self._replies.close()
        self._monitor.close()
