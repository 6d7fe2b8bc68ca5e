"""A volume works again after its disk has returned below LVM or multipath, after a new label, and in a shutdown."""

import time

from launcher import Guest, Lab, host, wait_until

from ._systemd import LABELS, attach_disks, make_guests, remove_disks

DISKS = "/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_"
LAYERS = f"""
udevadm settle; wipefs -aq {DISKS}mydata {DISKS}media
vgcreate -qq shared {DISKS}mydata; lvcreate -qq --yes -l 100%FREE -n data shared
printf 'blacklist {{\\n wwid ".*mydata"\\n}}\\ndefaults {{\\n find_multipaths no\\n}}\\n' > /etc/multipath.conf
systemctl unmask multipathd.service multipathd.socket; systemctl start multipathd
until [ -e /dev/mapper/*media ]; do sleep 1; done
mkfs.lunfs -q -j 2 -J 8 -L mydata /dev/shared/data; mkfs.lunfs -q -j 2 -J 8 -L media /dev/mapper/*media
udevadm trigger --settle --subsystem-match=block
echo 'LABEL=mydata /mydata lunfs _netdev 0 2' >> /etc/fstab
systemctl daemon-reload; systemctl start mydata.mount
mount -t lunfs /dev/mapper/*media /media
systemd-run --unit=user --property='RequiresMountsFor=/mydata /media' sleep infinity
"""


def works(node: Guest, label: str) -> bool:
    return node.attempt(f"timeout -s KILL 10 sh -c 'echo more >> /{label}/file && sync /{label}/file'").status == 0


def run(lab: Lab) -> None:
    [node] = make_guests(lab, host.suite(), 1)
    node.boot()
    attach_disks(node)
    node.run(LAYERS, 300)
    user = "systemctl show --value --property=MainPID user"
    pid = node.run(user)
    remove_disks(node)
    wait_until("status names the command", lambda: "lvchange" in node.attempt("lunfs status /mydata").stdout, 120)
    attach_disks(node, LABELS[::-1])
    for label, layer in ("mydata", "logical volume"), ("media", "multipath device"):
        wait_until(f"the {layer} works", lambda: works(node, label), 180)  # noqa: B023
        lab.check(True, f"the {layer} works again")
    node.run("lunfs label /mydata newdata; sed -i s/=mydata/=newdata/ /etc/fstab; systemctl daemon-reload")
    node.run("udevadm trigger --settle --subsystem-match=block; test ! -e /dev/disk/by-label/mydata")
    lab.check(works(node, "mydata") and node.run(user) == pid, "neither the outage nor a new label stops a service")
    node.run("systemctl restart user; mount -a")
    remove_disks(node)
    began = time.monotonic()
    node.start("systemctl poweroff")
    node.wait_off(200)
    lab.check(True, f"a shutdown without the disks takes {time.monotonic() - began:.0f} s")
