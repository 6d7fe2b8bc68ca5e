"""On LIO with dm-multipath, a path is added, loses its registration and fails while a node writes."""

from launcher import Cluster, Guest, Lab, wait_until

from ._reservations import check_takeover, is_available, keys

WRITER = "exec 3>> /mydata/log; until [ -e /tmp/stop ]; do echo line >&3; sync /dev/fd/3; echo >> /tmp/count; done"


def paths(node: Guest) -> list[str]:
    """The devices of the multipath map."""
    return [f"/dev/{name}" for name in node.run("ls /sys/block/dm-0/slaves").split()]


def wait_for_writes(node: Guest) -> None:
    def count() -> int:
        return int(node.run("touch /tmp/count; wc -l < /tmp/count"))

    goal = count() + 3
    wait_until(f"{node.name} has written", lambda: count() >= goal, 90)


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 2, "lio", multipath=True)
    one, two = cluster.nodes
    cluster.format()
    second_session = f"iscsiadm --mode node --targetname {cluster.disk.iqn} --portal {cluster.disk.portals[1]}"
    two.run(f"{second_session} --logout")
    wait_until("node2 has one path", lambda: len(paths(two)) == 1)
    for node in cluster.nodes:
        cluster.mount(node)
    lab.require(len(keys(one, "/dev/sda")) == 3, "three paths are registered")
    writer = two.start(WRITER)
    wait_for_writes(two)

    two.run(f"{second_session} --login")
    wait_until("the added path is registered", lambda: len(keys(one, "/dev/sda")) == 4)
    lab.check(len(set(keys(one, "/dev/sda"))) == 2, "the added path has the key of node2")

    # No path event reports this: the next write gets a reservation conflict.
    conflicts = "dmesg | grep -c 'reservation conflict' || true"
    before = int(two.run(conflicts))
    two.run("sg_persist --no-inquiry --out --register-ignore --param-sark=0 /dev/sda")
    wait_until("the path is registered again", lambda: len(keys(one, "/dev/sda")) == 4, 30)
    wait_for_writes(two)
    lab.check(int(two.run(conflicts)) > before, "node2 keeps writing after a reservation conflict")

    cluster.disk.cut_path(two, 0)
    wait_until("the path has failed", lambda: two.run("cat /sys/block/sda/device/state") == "transport-offline\n")
    wait_for_writes(two)
    two.run("touch /tmp/stop")
    writer.succeed(60)
    lab.check(one.run("wc -l < /mydata/log") == two.run("wc -l < /tmp/count"), "no write has failed or is missing")
    wait_until("node2 reports no fault", lambda: is_available(cluster, two))

    cluster.unmount(two)
    wait_until("the keys of node2 are gone, also that of its failed path", lambda: len(keys(one, "/dev/sda")) == 2)
    cluster.mount(two)
    lab.check(is_available(cluster, two), "node2 mounts and registers with a failed path")
    check_takeover(lab, one, two)
    cluster.unmount(two)
    wait_until("the unmount has removed the last key", lambda: not keys(two, paths(two)[-1]))
    cluster.check_volume()
