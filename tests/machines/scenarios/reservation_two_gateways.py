"""Two iSCSI gateways export one disk and keep separate reservations. Those must not count as fencing."""

from launcher import Cluster, Lab, wait_until

from ._late_write import is_intact, keep_writing, overwrite
from ._reservations import is_available


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 2, "gateways", multipath=True)
    one, two = cluster.nodes
    cluster.format()
    for node in cluster.nodes:
        cluster.mount(node, "lease=10")
    for node in cluster.nodes:
        status = node.run("lunfs status /mydata; lunfs fence show /mydata")
        lab.check(not is_available(cluster, node), f"{node.name} does not offer reservations")
        lab.check("DEGRADED" in status and "separate" in status, f"{node.name} reports the cause")
    keep_writing(two)
    with two.paused():
        wait_until("node2 stays unfenced", lambda: "unfenced" in one.run("lunfs status /mydata || true"), 120, 2)
    two.run("pkill -f '^python3 -c'")
    cluster.unmount(two)
    overwrite(one)
    lab.check(is_intact(one), "node1 keeps its synced data")
