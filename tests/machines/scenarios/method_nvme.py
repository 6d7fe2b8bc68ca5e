"""NVMe fencing on Linux's target (6.13 or later): two controllers, and writes that take half a second."""

from launcher import Lab, Skipped

from . import _fencing_example as example

CONFIG = "/sys/kernel/config/nvmet"
SUBSYSTEM = f"{CONFIG}/subsystems/lunfs"
NAMESPACE = f"{SUBSYSTEM}/namespaces/1"
EXPORT = f"""
/host/guest/slow-disk
echo 1 > {SUBSYSTEM}/attr_allow_any_host
printf /dev/mapper/slow > {NAMESPACE}/device_path
echo 1 > {NAMESPACE}/resv_enable
echo 1 > {NAMESPACE}/enable
echo loop > {CONFIG}/ports/1/addr_trtype
ln -s {SUBSYSTEM} {CONFIG}/ports/1/subsystems/lunfs
for host in 1 2; do
  identity=hostnqn=nqn.2026-01.invalid.lunfs:$host,hostid=00000000-0000-0000-0000-00000000000$host
  echo "transport=loop,nqn=lunfs,$identity" > /dev/nvme-fabrics
done
until [ -b /dev/nvme0n1 ] && [ -b /dev/nvme1n1 ]; do sleep 0.2; done
"""


def run(lab: Lab) -> None:
    guest = lab.guest("guest", 1)
    guest.boot()
    # With multipath, both controllers would be paths of one device.
    guest.run("modprobe nvme_core multipath=N")
    if guest.attempt("modprobe nvme-loop").status != 0:
        raise Skipped("this kernel has no loopback NVMe target")
    guest.run(f"mount -t configfs configfs /sys/kernel/config; mkdir -p {NAMESPACE} {CONFIG}/ports/1")
    if guest.attempt(f"test -e {NAMESPACE}/resv_enable").status != 0:
        raise Skipped("the NVMe target of this kernel has no reservations")
    example.install(lab)
    guest.run(EXPORT)
    example.check(lab, guest, "disk nvme /dev/nvme0n1 /dev/nvme1n1")
