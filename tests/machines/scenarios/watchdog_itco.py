"""Intel's chipset watchdog resets only at its second expiry. The peer must take over after that."""

import time

from launcher import Cluster, Lab

from ._late_write import mount_with
from .fence_watchdog import PROCESSES


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 2, "virtio")
    one, two = cluster.nodes
    for node in cluster.nodes:
        node.run("modprobe -a lpc_ich iTCO_wdt")
    mount_with(cluster, "watchdog=/dev/watchdog0")
    lab.require(two.run("cat /sys/class/watchdog/watchdog0/identity") == "iTCO_wdt\n", "node2 has Intel's watchdog")
    two.run(f"echo synced > /mydata/file; sync /mydata/file /mydata; kill -STOP $(pgrep -f {PROCESSES})")
    started = time.monotonic()
    content = one.run("cat /mydata/file", 300)
    lab.check(not two.running, f"node2 is off when node1 takes over, after {time.monotonic() - started:.0f} s")
    lab.check(content == "synced\n", "node1 reads fsynced data")
