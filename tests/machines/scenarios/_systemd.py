"""Guests with systemd and the Debian package, whose SCSI disks can come and go."""

import dataclasses
import time
from collections.abc import Callable, Sequence

from launcher import Guest, Hardware, Lab, concurrently, host, image, programs, qemu, wait_until

from ._web_server import ADDRESS, Client

LABELS = ("mydata", "media")
# It needs both volumes, and copies the records that fsync has acknowledged to the host.
WRITER = """
cat > /usr/local/bin/writer <<'END'
#!/usr/bin/env python3
import os, time, uuid
while not time.sleep(2):
    record = uuid.uuid4()
    for path in [f"{volume}/{os.uname().nodename}.log" for volume in ("/mydata", "/media")] + ["/out/acknowledged"]:
        with open(path, "a") as file:
            print(record, file=file, flush=True)
            os.fsync(file.fileno())
END
chmod +x /usr/local/bin/writer
cat > /etc/systemd/system/writer.service <<END
[Unit]
RequiresMountsFor=/mydata /media
[Service]
ExecStart=/usr/local/bin/writer
[Install]
WantedBy=multi-user.target
END
systemctl enable writer
"""
SITE = f"""
echo 'LABEL=mydata /mydata lunfs _netdev,services 0 2' >> /etc/fstab
echo 'LABEL=media /media lunfs _netdev 0 2' >> /etc/fstab
mkdir -p /etc/systemd/system.conf.d
printf '[Manager]\\nRuntimeWatchdogSec=60\\n' > /etc/systemd/system.conf.d/watchdog.conf
a2enmod headers
echo 'export NODE=$(hostname)' >> /etc/apache2/envvars
cat > /etc/apache2/sites-enabled/000-default.conf <<'END'
ServerName localhost
DocumentRoot /mydata/html
Header set X-Node ${{NODE}}
<Directory /mydata/html>
  Require all granted
</Directory>
END
{WRITER}
"""


def make_guests(lab: Lab, suite: str, count: int, set_up: str = "", packages: tuple[str, ...] = (),
                hardware: Hardware | None = None, volume_size: str = "512M") -> list[Guest]:
    """Installs the package and runs `set_up` in an image, from which all guests boot. They have no disk yet."""
    root = lab.directory / "root.img"
    host.run("cp", "--sparse=always", image.systemd_image(suite, packages), root)
    host.run(host.REPOSITORY / "packaging/build", "--binary", programs.lunfs(), "--out", lab.share / "packages")
    installer = lab.guest("installer", 9, Hardware(systemd_root=root, keeps_root=True))
    installer.boot()
    installer.run("dpkg --install /host/packages/*.deb; systemctl disable --now apache2 postgresql", 300)
    installer.run("systemctl mask multipathd.service multipathd.socket")
    lab.note(installer.run("systemctl --version").splitlines()[0])
    installer.run(set_up, 900)
    installer.run("echo u > /proc/sysrq-trigger; until grep ' / ext4 ro' /proc/mounts; do sleep 1; done")
    installer.power_off()
    arguments = ["-device", "virtio-scsi-pci"]
    for label in LABELS:
        disk = lab.directory / f"{label}.img"
        host.run(programs.lunfs(), "mkfs", "-q", "-j", "3", "-J", "8", "-L", label, disk, volume_size)
        file = f"file.driver=file,file.locking=off,file.cache.no-flush=on,file.filename={qemu.escape(disk)}"
        arguments += ["-blockdev", f"raw,node-name={label},{file}"]
    hardware = dataclasses.replace(hardware or Hardware(), systemd_root=root, watchdog=True, qemu_arguments=arguments)
    return [lab.guest(f"node{number}", number, hardware) for number in range(1, count + 1)]


def attach_disks(node: Guest, labels: Sequence[str] = LABELS) -> None:
    for label in labels:
        node.monitor("device_add", driver="scsi-hd", drive=label, id=label, serial=label, **{"share-rw": True})


def remove_disks(node: Guest) -> None:
    for label in LABELS:
        node.monitor("device_del", id=label)


def acknowledged(node: Guest) -> list[str]:
    path = node.directory / "acknowledged"
    return path.read_text().split() if path.exists() else []


class Site:
    """Three guests with two volumes from the short fstab line, a watchdog as their only method, and Apache."""

    def __init__(self, lab: Lab, suite: str) -> None:
        self.lab = lab
        self.nodes = make_guests(lab, suite, 3, SITE)
        visitor = lab.guest("visitor", 8)
        concurrently(Guest.boot, [*self.nodes, visitor])
        concurrently(attach_disks, self.nodes)
        self.wait_for_writers()
        one = self.nodes[0]
        one.run("mkdir /mydata/html; echo '<h1>lunfs</h1>' > /mydata/html/index.html; lunfs sync /mydata")
        one.run(f"lunfs service add /mydata web --nodes node1,node2,node3 --address {ADDRESS}/24 --unit apache2")
        self.client = Client(visitor)
        self.client.wait_for(one)

    def wait_for_writers(self) -> None:
        before = [len(acknowledged(node)) for node in self.nodes]
        for node, count in zip(self.nodes, before, strict=True):
            wait_until(f"{node.name} writes", lambda: len(acknowledged(node)) > count + 1, 300)  # noqa: B023

    def survive(self, incident: Callable[[], str]) -> None:
        """`incident` returns when its cause is gone, with a description. No command repairs anything."""
        began = time.monotonic()
        description = incident()
        ended, replies = time.monotonic(), len(self.client.replies())
        wait_until("the web server replies", lambda: len(self.client.replies()) > replies, 300)
        now = time.monotonic()
        self.lab.check(True, f"{description}: Apache is back after {now - began:.0f} s, {now - ended:.0f} s after that")
        self.wait_for_writers()
        self.client.wait_for(self.nodes[0])
        synced = {node: set(acknowledged(node)) for node in self.nodes}
        lost = [record for node in self.nodes for label in LABELS
                for record in synced[node] - set(self.nodes[1].run(f"cat /{label}/{node.name}.log").split())]
        self.lab.check(not lost, f"all {sum(map(len, synced.values()))} synced records are on the disks {lost or ''}")

    def lose_disks(self) -> str:
        concurrently(remove_disks, self.nodes)
        time.sleep(60)
        mounted = [node.run("findmnt --noheadings --types fuse.lunfs,fuseblk.lunfs").count("\n") for node in self.nodes]
        self.lab.check(mounted == [2, 2, 2], "no empty directory has replaced a volume")
        # In another order, so that their names change.
        concurrently(lambda node: attach_disks(node, LABELS[::-1]), self.nodes)
        return "the disks return after a minute"

    def lose_power(self) -> str:
        concurrently(Guest.power_off, self.nodes)
        concurrently(Guest.boot, self.nodes)
        # Longer than systemd waits by default, and then one machine sees the disks much later.
        time.sleep(100)
        concurrently(attach_disks, self.nodes[1:])
        time.sleep(30)
        attach_disks(self.nodes[0])
        return "after a power cut, the last machine sees the disks"

    def hang(self) -> str:
        one, two, _ = self.nodes
        one.start("echo 0 > /proc/sys/kernel/panic; echo c > /proc/sysrq-trigger")
        began = time.monotonic()
        wait_until("node2 blocks", lambda: "BLOCKED" in two.run("lunfs status /mydata"), 60, 2)
        self.lab.check("watchdog forces one" in two.run("lunfs status /mydata"), "status says what node2 waits for")
        one.wait_off(120)
        self.lab.note(f"the watchdog has reset node1 after {time.monotonic() - began:.0f} s")
        one.boot()
        attach_disks(one)
        return "the kernel of the owner hangs, and it boots again"


def run(lab: Lab, suite: str) -> None:
    site = Site(lab, suite)
    for label in LABELS:
        status = site.nodes[0].run(f"lunfs status /{label}")
        lab.check("HEALTHY" in status and "takeover waits for a reboot" in status, status.splitlines()[0])
    lab.check("is covered by: reboot" in site.nodes[0].attempt("lunfs doctor /mydata").stdout, "doctor agrees")
    for incident in site.lose_disks, site.lose_power, site.hang:
        site.survive(incident)
    for node in site.nodes:
        node.start("systemctl poweroff")
        node.wait_off(120)
    for label in LABELS:
        disk = lab.directory / f"{label}.img"
        host.run(programs.lunfs(), "fsck", "-n", "-f", disk)
        # The health depends on whether the loss of the disks has cost an unsynced write.
        status = host.run(programs.lunfs(), "status", disk)
        lab.check(status.count("(unmounted ") == 3, f"all nodes have unmounted {label} at the shutdown")
