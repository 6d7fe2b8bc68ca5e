"""The daemon of a mount is killed repeatedly under readers of a file that a second mount in the guest writes.

LUNFS_KILLS  the number of kills; default 20
"""

import os

from launcher import Cluster, Lab

# Long enough for an emulated guest on a busy host.
OPTIONS = "lease=10"
SECONDS_PER_KILL = 120


def run(lab: Lab) -> None:
    kills = int(os.environ.get("LUNFS_KILLS", "20"))
    cluster = Cluster(lab, 1)
    [guest] = cluster.nodes
    lab.note(f"Linux {guest.run('uname -r').strip()}")
    guest.run(f"mkdir /readers; mkfs.lunfs -q -K -j 3 -J 8 {cluster.device}")
    cluster.mount(guest, f"node=writer,{OPTIONS}")
    guest.run(f"mount -t lunfs -o node=readers,{OPTIONS} {cluster.device} /readers", 180)

    result = guest.attempt(f"/host/guest/kill-daemons /readers /mydata {kills}", (kills + 1) * SECONDS_PER_KILL)
    for line in (result.stdout + result.stderr).splitlines():
        lab.note(line)
    lab.require(result.status == 0, f"each of {kills} killed daemons exits and is replaced, and no call fails")
    guest.run("umount /readers", 180)
    guest.shut_down()
    cluster.check_volume()
