"""The state of a disk's persistent reservation, as sg_persist and lunfs report it."""

import re
import time

from launcher import Cluster, Guest, Lab


def keys(node: Guest, path: str) -> list[str]:
    """One entry for each registered path."""
    # The first command may only collect a unit attention.
    text = node.run(f"for try in 1 2 3; do sg_persist --no-inquiry --in --read-keys {path} && break; done")
    return re.findall(r"^\s+(0x[0-9a-f]+)$", text, re.MULTILINE)


def is_reserved(node: Guest, path: str) -> bool:
    return "all registrants" in node.attempt(f"sg_persist --no-inquiry --in --read-reservation {path}").stdout


def is_available(cluster: Cluster, node: Guest) -> bool:
    methods = cluster.status(node)["volumes"]["/mydata"]["fencing"]
    return any(row["method"] == "reservation" and row["works"] is True for row in methods)


def check_takeover(lab: Lab, victim: Guest, survivor: Guest) -> None:
    victim.run(f"echo {victim.name} > /mydata/file; sync /mydata/file /mydata")
    victim.power_off()
    started = time.monotonic()
    content = survivor.run("cat /mydata/file", 60)
    seconds = time.monotonic() - started
    lab.check(content == f"{victim.name}\n", f"{survivor.name} reads fsynced data {seconds:.1f} s after the power-off")
