"""SCSI fencing on LIO: two initiators with two sessions each, and writes that take half a second."""

from launcher import Guest, Lab, wait_until

from . import _fencing_example as example

IQN = "iqn.2026-01.invalid.lunfs"
INITIATORS = [f"{IQN}:{name}" for name in ("one-a", "one-b", "two-a", "two-b")]
# One for each session: iscsistart refuses a second session with the same address.
PORTALS = [f"10.77.0.{number}" for number in range(11, 15)]


def log_in(guest: Guest, initiator: str, portal: str) -> str:
    """Returns the disk of the new session."""
    before = set(guest.run("echo /dev/sd*").split()) | {"/dev/sd*"}
    guest.run(f"iscsistart -i {initiator} -t {IQN}:disk -g 1 -a {portal}")
    return wait_until("the disk appears", lambda: set(guest.run("echo /dev/sd*").split()) - before).pop()


def run(lab: Lab) -> None:
    example.install(lab)
    guest = lab.guest("guest", 1)
    guest.boot()
    guest.run("/host/guest/slow-disk; modprobe -a iscsi_tcp sd_mod")
    guest.run(f"/host/guest/iscsi-target lio /dev/mapper/slow {IQN}:disk '{' '.join(INITIATORS)}' {' '.join(PORTALS)}")
    disks = [log_in(guest, initiator, PORTALS[index]) for index, initiator in enumerate(INITIATORS)]

    # Without the directory for its registrations, LIO has no reservations.
    guest.run("rm -r /var/target /etc/target")
    example.check(lab, guest, f"absent scsi {disks[0]}")
    guest.run("mkdir -p /var/target/pr /etc/target/pr")
    example.check(lab, guest, f"disk scsi {','.join(disks[:2])} {','.join(disks[2:])}")
