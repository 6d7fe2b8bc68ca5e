"""Takeover on a partition of a tgt LUN, which lacks PREEMPT AND ABORT, and recovery from lost keys."""

from launcher import Cluster, Lab, wait_until

from ._reservations import check_takeover, is_available, is_reserved, keys

DISK = "/dev/sda"


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 2, "tgt", partition=True)
    one, two = cluster.nodes
    cluster.format()
    for node in cluster.nodes:
        cluster.mount(node)
        lab.require(is_available(cluster, node), f"{node.name} can fence by reservation")

    # node1 created the reservation.
    check_takeover(lab, one, two)
    lab.check(len(keys(two, DISK)) == 1, "only the key of node2 is left")
    one.boot()
    lab.check(one.attempt(f"dd if=/dev/zero of={DISK} bs=512 seek=1 count=1 oflag=direct").status != 0,
              "node1 cannot write before it mounts")
    cluster.mount(one)
    lab.check(is_reserved(one, DISK), "the reservation has survived the return of node1")
    lab.check(one.run("cat /sys/block/sda/queue/write_cache") == "write back\n",
              "node1 flushes the write cache, although tgt did not report it to an unregistered host")

    before = sorted(keys(two, DISK))
    two.run(" || ".join(f"sg_persist --no-inquiry --out --clear --param-rk={key} {DISK}" for key in before))
    wait_until("the keys are restored", lambda: sorted(keys(two, DISK)) == before and is_reserved(two, DISK))
    wait_until("status reports no fault", lambda: all(is_available(cluster, node) for node in cluster.nodes))
    lab.check("lost its keys" in one.log() + two.log(), "the loss of the keys is logged, and both register again")

    check_takeover(lab, two, one)
    cluster.unmount(one)
    wait_until("the unmount has removed the last key", lambda: not keys(one, DISK))
    cluster.check_volume()
