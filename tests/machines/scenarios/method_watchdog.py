"""The i6300ESB and softdog watchdogs: refused, petted, disarmed, forgotten, and left by a killed process."""

import re

from launcher import Guest, Hardware, Lab

from . import _fencing_example as example

TIMEOUT_SECONDS = 6


def check_reset(lab: Lab, guest: Guest, device: str, case: str) -> None:
    """The guest runs for about the timeout, and no longer than its peers would wait."""
    job = guest.start(f"/host/fencing watchdog {device} {case} {TIMEOUT_SECONDS} > /out/armed &\n"
                      "while :; do cat /proc/uptime; sleep 0.1; done")
    guest.wait_off(60)
    armed = re.search(r"^armed (\S+) (\S+)", (guest.directory / "armed").read_text(), re.MULTILINE)
    if armed is None:
        lab.check(False, f"{device}, {case}: the guest stopped before the watchdog was armed")
        return
    limit = float(armed[1]) / 1000
    ran = float(job.output().splitlines()[-1].split()[0]) - float(armed[2])
    lab.check(4 < ran < limit, f"{device}, {case}: the guest is reset after {ran:.1f} s, limit {limit:g} s")


def run(lab: Lab) -> None:
    example.install(lab)
    guest = lab.guest("guest", 1, Hardware(watchdog=True))
    guest.on_boot.append(lambda booted: booted.run("modprobe softdog"))
    i6300esb, softdog = "/dev/watchdog0", "/dev/watchdog1"
    guest.boot()
    for device in i6300esb, softdog:
        example.check(lab, guest, f"watchdog {device} petted {TIMEOUT_SECONDS}")
    guest.run("rmmod softdog; modprobe softdog nowayout=1")
    example.check(lab, guest, f"watchdog {softdog} refused {TIMEOUT_SECONDS}")
    guest.power_off()
    for device, case in (i6300esb, "forgotten"), (i6300esb, "killed"), (softdog, "killed"):
        guest.boot()
        check_reset(lab, guest, device, case)
