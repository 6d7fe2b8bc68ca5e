"""The probes report that QEMU's SCSI, NVMe and virtio disks have no reservations."""

from launcher import Hardware, Lab

from . import _fencing_example as example

DISKS = (
    "-blockdev", "driver=null-co,node-name=scsi,size=67108864,read-zeroes=on",
    "-device", "virtio-scsi-pci", "-device", "scsi-hd,drive=scsi",
    "-blockdev", "driver=null-co,node-name=nvme,size=67108864,read-zeroes=on",
    "-device", "nvme,serial=nvme,drive=nvme",
)


def run(lab: Lab) -> None:
    example.install(lab)
    guest = lab.guest("guest", 1, Hardware(qemu_arguments=DISKS))
    guest.boot()
    guest.run("modprobe -a virtio_scsi sd_mod nvme; until [ -b /dev/sda ] && [ -b /dev/nvme0n1 ]; do sleep 0.2; done")
    for device in "/dev/sda", "/dev/nvme0n1", "/dev/vda":
        for kind in "scsi", "nvme":
            example.check(lab, guest, f"absent {kind} {device}")
