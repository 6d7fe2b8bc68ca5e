"""The failover scenario with dead_after=2.5."""

from launcher import Lab

from . import _web_server


def run(lab: Lab) -> None:
    _web_server.run(lab, "services,dead_after=2.5")
