"""A node whose memory can be saved and restored. QEMU cannot save a `Guest`, because that uses 9p shares."""

import re
import shlex
import shutil
from pathlib import Path
from typing import Any

from launcher import Lab, host, network, programs, qemu, wait_until
from launcher.guest import BOOT_SECONDS, KERNEL_OPTIONS

NAME, NUMBER = "node2", 2


def build_initramfs(lab: Lab) -> Path:
    tree = lab.directory / "initramfs.d"
    for name in ("bin", "etc", "proc", "sys", "run", "mydata", "tmp", "var/tmp"):
        (tree / name).mkdir(parents=True)
    shutil.copy(lab.share / "guest/memory-init", tree / "init")
    host.run("strip", "-o", tree / "bin/lunfs", programs.lunfs())
    host.run("cp", "--dereference", "--parents", *re.findall(r"/\S+", host.run("ldd", programs.lunfs())), tree)
    (tree / "etc/machine-id").write_text(f"{NUMBER:032x}\n")
    names = "\n".join(str(path.relative_to(tree)) for path in sorted(tree.rglob("*")))
    archive = lab.directory / "initramfs"
    host.run("cpio", "--create", "--format=newc", "-O", archive, cwd=tree, stdin=names)
    # The kernel unpacks both archives, and the second replaces /init.
    archive.write_bytes(lab.kernel.initramfs.read_bytes() + archive.read_bytes())
    return archive


class MemoryGuest:
    """One QEMU process, which runs guest/memory-init. With `state`, it continues from that file instead of booting."""

    def __init__(self, lab: Lab, title: str, files: tuple[Path, Path], state: Path | None = None,
                 port: int = NUMBER) -> None:
        """`files` are the initramfs and the shared disk. `port` is that of the switch."""
        directory = lab.directory / title
        directory.mkdir()
        self._console = directory / "console.log"
        self._console.touch()
        link = lab.switch.plug(port)
        identity = f"NODE_NAME={NAME} NODE_ADDRESS={network.address(NUMBER)}"
        arguments = [
            *qemu.accelerator(lab.kernel), "-m", "400", "-kernel", str(lab.kernel.image), "-initrd", str(files[0]),
            "-append", f"{KERNEL_OPTIONS} loglevel=5 {qemu.clock_options()} {identity}",
            "-serial", f"file:{self._console}",
            "-netdev", f"dgram,id=switch,local.type=fd,local.str={link.fileno()}",
            "-device", f"virtio-net-pci,netdev=switch,romfile=,mac={network.mac(NUMBER)}",
            "-drive", f"if=none,id=disk,format=raw,cache=unsafe,file.locking=off,file.filename={qemu.escape(files[1])}",
            "-device", "virtio-blk-pci,drive=disk,share-rw=on",
        ]
        self.qemu = qemu.Qemu([*arguments, *(["-incoming", "defer"] if state else [])], [link], directory)
        lab.callback(self.qemu.kill)
        if state:
            self._migrate("migrate-incoming", f"cat {shlex.quote(str(state))}")
            self.qemu.execute("cont")

    def console(self) -> str:
        return self._console.read_text(errors="replace")

    def synced(self) -> list[str]:
        """The names of the files whose fsync(2) has succeeded in this process."""
        return re.findall(r"synced ([0-9a-f-]{36})", self.console())

    def await_files(self, count: int) -> None:
        goal = len(self.synced()) + count
        wait_until(f"{NAME} has synced {count} more files", lambda: len(self.synced()) >= goal, BOOT_SECONDS)

    def save(self, state: Path) -> None:
        """Leaves the guest paused."""
        self.qemu.execute("stop")
        self.qemu.execute("migrate-set-parameters", **{"max-bandwidth": 1 << 40})
        self._migrate("migrate", f"cat > {shlex.quote(str(state))}")

    def _migrate(self, command: str, program: str) -> None:
        def is_complete() -> bool:
            progress: Any = self.qemu.execute("query-migrate")
            return bool(progress.get("status") == "completed")

        self.qemu.execute(command, uri=f"exec:{program}")
        wait_until("QEMU has copied the guest's memory", is_complete, 120, 0.05)
