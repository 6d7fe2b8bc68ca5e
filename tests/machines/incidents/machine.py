"""A simulated machine, with its own processes, identity, uptime, /run, /dev, network link and path to the disk."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import tempfile
import threading
import time
import uuid
from pathlib import Path

from disk import Disk
from shell import BEGIN, background, read, sh, within

MOUNT = "/run/site/mydata"
BOOT = """
hostname $N; ip link set lo up
mount -t tmpfs -o mode=755,size=8M run /run; mkdir -p $M /run/dev /run/systemd/journal
mount --bind $D/machine-id /etc/machine-id; mount --bind $D/boot-id /proc/sys/kernel/random/boot_id
mount -t tmpfs -o mode=755 dev /run/dev; cp -a /dev/{null,zero,full,tty,random,urandom,fuse} /run/dev
cp -a $0 /run/dev/sdb; for i in $(seq $#); do cp -a ${!i} /run/dev/extra$i; mkdir $M$i; done
ln -s /proc/self/fd /run/dev/fd; mkdir /run/dev/shm; mount --move /run/dev /dev
echo; sleep infinity & wait
"""


class Machine:
    def __init__(self, number: int, work: Path, disk: Disk, extra_disks: list[Disk]) -> None:
        self.name, self.number, self.work, self.dir = f"n{number}", number, work, work / f"n{number}"
        self.ip, self.is_up, self.is_paused, self.init = f"192.0.2.{number}", False, False, 0
        self.power, self.commands = threading.RLock(), set()
        # What incidents do to its cable and its disk, which outlasts a reboot.
        self.cuts, self.disk_fault = 0, ""
        self.env = {**os.environ, "M": MOUNT, "N": self.name, "D": self.dir, "LUNFS_FENCE_DIR": self.dir / "fence"}
        (self.dir / "fence").mkdir(parents=True)
        (self.dir / "machine-id").write_text(uuid.uuid4().hex + "\n")
        self.disks = [disk, *extra_disks]
        self.devices = [each.attach(number) for each in self.disks]
        # The mount point and the device of each volume.
        self.volumes = {MOUNT: "/dev/sdb"} | {f"{MOUNT}{i}": f"/dev/extra{i}" for i in range(1, len(self.disks))}

    def __repr__(self):
        return self.name

    def power_on(self, uptime=20):
        """Returns whether it was off. Its interface has no address yet."""
        with self.power:
            if self.is_up:
                return False
            self.set_disk(self.disk_fault)
            (self.dir / "boot-id").write_text(f"{uuid.uuid4()}\n")
            offset = uptime - int(time.clock_gettime(time.CLOCK_BOOTTIME))
            unshare = ["setsid", "unshare", "-mnupfT", "--mount-proc", f"--boottime={offset}"]
            unshare += ["bash", "-ec", BOOT, *self.devices]
            self.outer = subprocess.Popen(unshare, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, env=self.env)
            assert (said := self.outer.stdout.readline()) == b"\n", said
            self.init = int(sh(f"pgrep -P {self.outer.pid}"))
            journal = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            journal.bind(f"/proc/{self.init}/root/run/systemd/journal/socket")
            background(self.log, journal)
            peer = f"name eth0 index 900 address 02:00:00:00:00:0{self.number} netns {self.init}"
            sh(f"ip link add {self.name} index {100 + self.number} master switch type veth peer {peer}")
            self.is_up = True
            # Segments then obey the MTU, as on a wire.
            self.must("ip link set eth0 gso_max_segs 1 up")
            self.cut(0)
            (self.dir / "is-on").touch()
            return True

    def power_off(self) -> None:
        with self.power:
            if not self.is_up:
                return
            self.signal_all(signal.SIGSTOP)
            self.is_up = self.is_paused = False
            sh(f"ip link delete {self.name}")
            # The requests that hang are lost.
            for disk in self.disks:
                disk.set_fault(self.number, "fail")
            for mount in self.volumes:
                major, minor = map(int, (self.device_number(mount) or "0:0").split(":"))
                with contextlib.suppress(OSError):
                    Path(f"/sys/fs/fuse/connections/{major << 20 | minor}/abort").write_text("1")
            os.kill(self.init, signal.SIGKILL)
            assert within(30, lambda: self.wake_commands() or self.outer.poll() is not None, 0.05), "it stays on"
            (self.dir / "is-on").unlink()

    def signal_all(self, number):
        with self.power:
            if self.is_up:
                self.is_paused = number == signal.SIGSTOP
                own = os.readlink(f"/proc/{self.init}/ns/pid")
                for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
                    with contextlib.suppress(OSError):
                        if pid != self.init and os.readlink(f"/proc/{pid}/ns/pid") == own:
                            os.kill(pid, number)
                if not self.is_paused:
                    self.wake_commands()

    def wake_commands(self):
        """nsenter(1) stops together with its command."""
        for process in list(self.commands):
            process.send_signal(signal.SIGCONT)

    def cut(self, change: int) -> None:
        with self.power:
            self.cuts += change
            if self.is_up:
                sh(f"ip link set {self.name} {'down' if self.cuts else 'up'}")

    def set_disk(self, fault):
        self.disk_fault = fault
        for disk in self.disks:
            disk.set_fault(self.number, fault)

    def log(self, journal):
        with open(self.work / "journal", "a", buffering=1) as file:
            while True:
                if text := journal.recv(1 << 16).decode(errors="replace").partition("MESSAGE")[2][1:].strip():
                    file.write(f"[{time.time() - BEGIN:6.1f}] {self.name} {text.splitlines()[0]}\n")

    def run(self, command: str, seconds: float = 60) -> tuple[int | None, str]:
        """Runs a shell command in a session of its own. Returns its status, None if it hangs, and its output."""
        if not self.is_up:
            return None, "off"
        with tempfile.TemporaryFile("w+", errors="replace", dir=self.work) as output:
            enter = ["nsenter", "-t", str(self.init), "-m", "-n", "-u", "-p", "-T", "setsid", "bash", "-c", command]
            process = subprocess.Popen(enter, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=self.env)
            self.commands.add(process)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(seconds)
                self.commands.remove(process)
            output.seek(0)
            return process.returncode, output.read().strip()

    def must(self, command: str, seconds: float = 90) -> str:
        status, text = self.run(command, seconds)
        assert status == 0, f"{self}: {command}: status {status}: {text}"
        return text

    def on_volumes(self, command: str) -> str:
        """A shell command that runs `command` for all volumes at once, as systemd would, with their $M and $DISK."""
        start = "".join(f"(M={mount} DISK={disk}; {command}) & all+=($!); " for mount, disk in self.volumes.items())
        return start + "failed=0; for each in ${all[@]}; do wait $each || failed=1; done; exit $failed"

    def device_number(self, mount=MOUNT):
        mounts = read(f"/proc/{self.init}/mountinfo").splitlines()
        return next((line.split()[2] for line in mounts if f" {mount} " in line), None)

    def daemon(self):
        """Its PID within the machine."""
        with contextlib.suppress(ValueError):
            return json.loads(read(f"/proc/{self.init}/root/run/lunfs/{self.device_number()}.json"))["pid"]

    def process(self, pid):
        """The fields of /proc/PID/status; none if the process is gone or has been killed."""
        lines = read(f"/proc/{self.init}/root/proc/{pid}/status").splitlines()
        fields = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
        is_killed = "VmSize" not in fields or int(fields["ShdPnd"], 16) >> (signal.SIGKILL - 1) & 1
        return {} if is_killed else fields

    def runs(self, name: str) -> bool | None:
        with contextlib.suppress(OSError):
            proc = f"/proc/{self.init}/root/proc"
            pids = [pid for pid in os.listdir(proc) if pid.isdigit() and read(f"{proc}/{pid}/comm").strip() == name]
            return self.is_up and any(self.process(pid).get("State", "T")[0] != "T" for pid in pids)
