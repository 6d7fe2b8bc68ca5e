"""Under systemd, udev links no UUID to an anchor, and a shutdown ends beside programs that sync."""

import time

from launcher import Lab, host, programs, wait_until

from ._systemd import LABELS, attach_disks, make_guests

FSTAB = "echo 'LABEL=mydata /mydata lunfs _netdev,services 0 2' >> /etc/fstab"
# systemd does not know that it needs the volumes.
SYNCER = "systemd-run sh -c 'while date > /media/file; date > /mydata/file; do sync; done'"


def run(lab: Lab) -> None:
    (node,) = make_guests(lab, "bookworm", 1, FSTAB)
    node.boot()
    attach_disks(node)
    wait_until("the volume is mounted", lambda: node.attempt("mountpoint /mydata").status == 0, 120)
    node.run("udevadm settle; mount -t lunfs LABEL=media /media; udevadm trigger --subsystem-match=block --settle")
    uuid = node.run("blkid --probe --match-tag UUID --output value /dev/disk/by-label/mydata").strip()
    device = node.run("lsblk --raw --noheadings --output MAJ:MIN,PATH | grep \"^$(mountpoint -d /mydata) \"").split()[1]
    lab.check(uuid in node.run(f"blkid {device}"), f"blkid finds the volume's UUID on {device}")
    lab.check(uuid not in node.run("udevadm info /dev/loop[0-9]*"), "udev finds it on no loop device")

    node.run(f"echo data > /mydata/unsynced; {SYNCER}; until test -e /mydata/file; do sleep 0.1; done")
    began = time.monotonic()
    node.start("systemctl poweroff")
    node.wait_off(60)
    lab.note(f"the shutdown took {time.monotonic() - began:.1f} s")
    for label in LABELS:
        status = host.run(programs.lunfs(), "status", lab.directory / f"{label}.img")
        lab.check("(unmounted " in status, f"the node has unmounted {label}")
