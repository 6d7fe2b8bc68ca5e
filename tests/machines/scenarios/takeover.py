"""Under reservations, open files, locks and a bind mount outlive `lunfs restart`, and the bind mount a daemon crash."""

import json
import time

from launcher import Cluster, Lab, wait_until

from ._open_files import OpenFiles

DAEMON = "$(pgrep -f -- '--detached$')"


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 2, "lio")
    cluster.format()
    peer, node = cluster.nodes
    for guest in cluster.nodes:
        cluster.mount(guest)
    node.run("mkdir /mydata/www /bound; mount --bind /mydata/www /bound; echo old > /bound/page; lunfs sync /mydata")

    node.run(f"kill -KILL {DAEMON}")
    killed = time.monotonic()
    peer.run("echo new > /mydata/www/page", 120)
    content = node.run("cat /bound/page", 120)
    lab.check(content == "new\n", f"the bind mount shows current data {time.monotonic() - killed:.1f} s after a crash")

    files = OpenFiles(lab, cluster)
    holder = node.start("flock /bound/page sleep 1000")
    wait_until("the lock is held", lambda: peer.attempt("flock --nonblock /mydata/www/page true").status != 0)
    waiter = peer.start("flock /mydata/www/page echo locked")
    for _ in range(3):
        report = json.loads(node.run("lunfs restart --json /mydata", 120))
        lab.check(report["file_locks"] == 1, f"a restart keeps the lock, and pauses for {report['pause_ms']} ms")
    lab.check(not waiter.output(), "the peer still waits for the lock")
    holder.kill()
    lab.check(waiter.wait(60).stdout == "locked\n", "the peer gets the lock when its holder exits")
    files.check_no_errors("restarts")
    wait_until("both nodes are covered", lambda: peer.attempt("lunfs status --check /mydata").status == 0)
    node.run("umount /bound")
    files.finish()
