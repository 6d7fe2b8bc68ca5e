"""One virtual machine: its hardware, power and commands."""

import contextlib
import signal
import socket
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from . import network, qemu
from .errors import Failure, PoweredOff
from .jobs import Agent, Job, Result
from .kernel import Kernel
from .waiting import wait_until

KERNEL_OPTIONS = (
    "console=ttyS0 loglevel=3 panic=-1 mitigations=off audit=0 apparmor=0 cryptomgr.notests no_timer_check "
    "tsc=reliable nowatchdog rcupdate.rcu_cpu_stall_suppress=1 init_on_alloc=0 printk.devkmsg=on"
)
# Without auditd, the kernel logs the denials, and would drop those of a burst.
SELINUX_OPTIONS = "security=selinux audit=1 sysctl.kernel.printk_ratelimit=0 log_buf_len=4M"
MOCK_ADDRESS = "10.77.9.100"
BOOT_SECONDS = 300
COMMAND_SECONDS = 120


@dataclass(frozen=True)
class Platform:
    """The parts that all guests of a scenario have in common."""

    kernel: Kernel
    root: Path
    share: Path
    switch: network.Switch
    # TCP ports of the host's loopback address that guests reach at MOCK_ADDRESS.
    mock_ports: list[int]
    # Guests see the files of the host, read-only, under an overlay. `root` holds the changes and /scratch.
    host_root: bool = False


@dataclass(frozen=True)
class Hardware:
    # Raw images: /dev/vdb, /dev/vdc and so on.
    disks: Sequence[Path] = ()
    # An i6300ESB, as /dev/watchdog0. A reset leaves the guest off.
    watchdog: bool = False
    memory_mib: int = 768
    # Under emulation, time follows the instructions executed, so a busy host cannot make leases and timeouts expire.
    # Only for a guest without peers.
    counted_time: bool = False
    qemu_arguments: Sequence[str] = ()
    selinux: bool = False
    # The guest boots this image with systemd, instead of that of the platform.
    systemd_root: Path | None = None
    # The changes of its root filesystem outlast the boot.
    keeps_root: bool = False


class Guest:
    """Each boot starts from an unchanged root filesystem. /host is the scenario's share, /out is `directory`."""

    def __init__(self, platform: Platform, name: str, number: int, directory: Path, hardware: Hardware) -> None:
        self.name, self.number, self.directory = name, number, directory
        self.address = network.address(number)
        # Called at the end of each boot.
        self.on_boot: list[Callable[[Guest], object]] = []
        self._platform, self._hardware = platform, hardware
        self._qemu: qemu.Qemu | None = None
        self._agent: Agent | None = None
        (directory / "jobs").mkdir(parents=True)

    @property
    def running(self) -> bool:
        """False after a power-off, a shutdown or a reset. A paused guest counts as running."""
        return self._qemu is not None and self._qemu.process.poll() is None

    def boot(self) -> None:
        if self.running:
            raise Failure(f"{self.name} is already running")
        self.power_off()
        link = self._platform.switch.plug(self.number)
        ours, theirs = socket.socketpair()
        program = qemu.ARM64_PROGRAM if self._platform.kernel.is_arm64 else qemu.PROGRAM
        self._qemu = qemu.Qemu(self._arguments(link.fileno(), theirs.fileno()), [link, theirs], self.directory, program)
        agent = self._agent = Agent(self.name, ours, self.directory / "jobs")
        wait_until(f"{self.name} has booted", lambda: agent.ready or not self.running, BOOT_SECONDS, 0.05)
        if not agent.ready:
            logs = "".join(path.read_text(errors="replace")[-4000:] for path in self.directory.glob("*.log"))
            raise Failure(f"{self.name} did not boot:\n{logs}")
        if self._hardware.watchdog:
            self.run("modprobe i6300esb > /dev/null 2>&1")
        for step in self.on_boot:
            step(self)

    def power_off(self) -> None:
        """Kills QEMU. Writes that the virtual disk has acknowledged are kept."""
        if self._qemu:
            self._qemu.kill()

    def shut_down(self) -> None:
        """Unmounts lunfs volumes, as an init system would, and powers off."""
        self.run("umount --all --types fuse.lunfs,fuseblk.lunfs,fuseblk,fuse")
        self.power_off()

    def wait_off(self, timeout: float) -> None:
        wait_until(f"{self.name} is off", lambda: not self.running, timeout, 0.05)

    def pause(self, clock_runs: bool = False) -> None:
        """Stops the guest and its clocks, as a snapshot does. With `clock_runs`, as an overloaded host does."""
        if clock_runs:
            self._process().process.send_signal(signal.SIGSTOP)
        else:
            self.monitor("stop")

    def resume(self) -> None:
        self._process().process.send_signal(signal.SIGCONT)
        self.monitor("cont")

    @contextlib.contextmanager
    def paused(self, clock_runs: bool = False) -> Iterator[None]:
        self.pause(clock_runs)
        yield
        self.resume()

    def monitor(self, command: str, **arguments: object) -> object:
        """Runs a QMP command."""
        return self._process().execute(command, **arguments)

    def start(self, command: str) -> Job:
        """Starts a command under `sh -e`."""
        if self._agent is None:
            raise PoweredOff(f"{self.name} has not been booted")
        return self._agent.start(command)

    def run(self, command: str, timeout: float = COMMAND_SECONDS) -> str:
        """Returns the standard output of a command that must succeed."""
        return self.start(command).succeed(timeout)

    def attempt(self, command: str, timeout: float = COMMAND_SECONDS) -> Result:
        """Runs a command that may fail."""
        return self.start(command).wait(timeout)

    def log(self) -> str:
        """The system log of all boots, which includes that of lunfs."""
        return (self.directory / "syslog").read_text(errors="replace")

    def _process(self) -> qemu.Qemu:
        if self._qemu is None or not self.running:
            raise PoweredOff(f"{self.name} is off")
        return self._qemu

    def _arguments(self, link: int, agent: int) -> list[str]:
        platform, hardware = self._platform, self._hardware
        identity = f"NODE_NAME={self.name} NODE_NUMBER={self.number} NODE_ADDRESS={self.address}"
        shares = [("host", platform.share, ",readonly=on"), ("out", self.directory, ""),
                  ("modules", platform.kernel.modules, ",readonly=on")]
        if platform.host_root:
            identity += " HOST_ROOT=1"
            shares.append(("root", Path("/"), ",readonly=on"))
        if platform.kernel.is_arm64:
            identity += " console=ttyAMA0"
        if hardware.systemd_root:
            identity += " SYSTEMD=1 net.ifnames=0 systemd.show_status=0"
        root = qemu.escape(hardware.systemd_root or platform.root)
        snapshot = "off" if hardware.keeps_root else "on"
        cpu, clock = qemu.accelerator(platform.kernel), qemu.clock_options()
        if hardware.counted_time and cpu != qemu.KVM:
            cpu, clock = (*cpu, *qemu.COUNTED_TIME), qemu.COUNTED_TIME_OPTIONS
        # The kernel never enables auditing after `audit=0`.
        options = KERNEL_OPTIONS.replace("audit=0", SELINUX_OPTIONS) if hardware.selinux else KERNEL_OPTIONS
        arguments = [
            *cpu, "-name", self.name, "-m", str(hardware.memory_mib),
            "-kernel", str(platform.kernel.image), "-initrd", str(platform.kernel.initramfs),
            "-append", f"{options} {clock} {identity}",
            "-chardev", f"file,id=console,append=on,path={qemu.escape(self.directory)}/console.log",
            "-serial", "chardev:console",
            "-chardev", f"socket,id=agent,fd={agent}",
            "-device", "virtio-serial-pci,max_ports=2", "-device", "virtserialport,chardev=agent",
            "-netdev", f"dgram,id=switch,local.type=fd,local.str={link}",
            "-device", f"virtio-net-pci,netdev=switch,romfile=,mac={network.mac(self.number)}",
            "-drive", f"if=none,id=root,format=raw,snapshot={snapshot},cache=unsafe,file={root}",
            "-device", "virtio-blk-pci,drive=root",
        ]
        for tag, path, access in shares:
            arguments += ["-virtfs", f"local,mount_tag={tag},security_model=none,multidevs=remap,"
                                     f"path={qemu.escape(path)}{access}"]
        for index, path in enumerate(hardware.disks):
            # All guests share the host's page cache, and the host does not crash: it need not flush.
            arguments += ["-drive", f"if=none,id=disk{index},format=raw,cache=unsafe,file.locking=off,"
                                    f"file.filename={qemu.escape(path)}",
                          "-device", f"virtio-blk-pci,drive=disk{index},share-rw=on,serial=disk{index}"]
        if platform.mock_ports:
            forwards = "".join(f",guestfwd=tcp:{MOCK_ADDRESS}:{port}-cmd:busybox nc 127.0.0.1 {port}"
                               for port in platform.mock_ports)
            arguments += ["-netdev", f"user,id=mocks,restrict=on,ipv6=off,net=10.77.9.0/24{forwards}",
                          "-device", "virtio-net-pci,netdev=mocks,romfile="]
        if hardware.watchdog:
            arguments += ["-device", "i6300esb"]
        return [*arguments, *hardware.qemu_arguments]
