"""On Debian 13 with systemd, Apache returns unaided after a disk outage, a power cut and a hung kernel."""

from launcher import Lab

from . import _systemd


def run(lab: Lab) -> None:
    _systemd.run(lab, "trixie")
