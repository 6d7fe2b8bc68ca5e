"""Two nodes share a LUN of LIO; one is powered off, the other takes over, and the first returns."""

import time

from launcher import Cluster, Lab

# Linux 6.12 counts a wait in io_uring as I/O wait.
CPU_TIMES = "grep '^cpu ' /proc/stat; sleep 5; grep '^cpu ' /proc/stat"


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 2, "lio")
    one, two = cluster.nodes
    cluster.format()
    for node in cluster.nodes:
        cluster.mount(node)
    one.run("echo first > /mydata/file; sync /mydata/file /mydata")
    lab.check(two.run("cat /mydata/file") == "first\n", "node2 reads the file that node1 wrote")

    before, after = (int(line.split()[5]) for line in one.run(CPU_TIMES).splitlines())
    lab.check(after - before < 250, f"an idle node waits for I/O in {after - before} of 500 ticks")

    one.run("echo second > /mydata/file; sync /mydata/file")
    one.power_off()
    started = time.monotonic()
    content = two.run("cat /mydata/file")
    lab.check(content == "second\n", f"node2 reads fsynced data {time.monotonic() - started:.1f} s after the power-off")

    two.run("echo third > /mydata/file")
    one.boot()
    cluster.mount(one)
    lab.check(one.run("cat /mydata/file") == "third\n", "node1 mounts again and reads the current data")
    for node in cluster.nodes:
        node.shut_down()
    cluster.check_volume()
