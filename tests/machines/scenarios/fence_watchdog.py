"""On a virtio disk, a node that hangs is reset by its watchdog and taken over. A killed daemon resets nothing."""

import time

from launcher import Cluster, Guest, Lab, wait_until

PROCESSES = "'^[^ ]*lunfs .*--detached'"


def is_armed(node: Guest, name: str) -> bool:
    return node.run(f"cat /sys/class/watchdog/{name}/state") == "active\n"


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 2, "virtio", watchdog=True)
    one, two = cluster.nodes
    i6300esb, softdog = "watchdog0", "watchdog1"
    one.run("modprobe softdog")
    cluster.format()
    for node in cluster.nodes:
        lab.check("No fencing method covers" in cluster.mount(node), f"{node.name} warns when it mounts")
    lab.check("DEGRADED" in one.run("lunfs status /mydata"), "status reports the missing method")
    for node, name in (one, softdog), (two, i6300esb):
        output = node.run(f"lunfs fence set /mydata watchdog=/dev/{name}")
        lab.check("paused" in output and is_armed(node, name), f"{node.name} arms {name} and states the risk")
    wait_until("status is healthy", lambda: "HEALTHY" in one.run("lunfs status /mydata"))

    two.run(f"kill -KILL $(pgrep -f {PROCESSES})")
    wait_until("the watchdog is disarmed", lambda: not is_armed(two, i6300esb))
    lab.check(two.running, "killing the daemon and its guardian disarms the watchdog")
    cluster.mount(two)
    lab.require(is_armed(two, i6300esb), "the next mount arms it without an option")

    two.run("echo synced > /mydata/file; sync /mydata/file /mydata")
    two.run(f"kill -STOP $(pgrep -f {PROCESSES})")
    started = time.monotonic()
    reader = one.start("cat /mydata/file")
    two.wait_off(150)
    lab.note(f"node2 is reset {time.monotonic() - started:.1f} s after it hung")
    lab.check(reader.output() == "", "node1 did not take over before the reset")
    content = reader.succeed(60)
    lab.check(content == "synced\n", f"node1 reads fsynced data {time.monotonic() - started:.1f} s after the hang")
    wait_until("the event log names the method", lambda: "watchdog expired" in one.run("lunfs events /mydata"))
    cluster.unmount(one)
    lab.check(not is_armed(one, softdog), "an unmount disarms the watchdog")
    one.power_off()
    cluster.check_volume()
