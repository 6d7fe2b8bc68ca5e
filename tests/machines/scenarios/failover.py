"""Five nodes, a partition of a LIO LUN, default options: Apache stays up down to the last node, and moves back."""

from launcher import Lab

from . import _web_server


def run(lab: Lab) -> None:
    _web_server.run(lab, "services")
