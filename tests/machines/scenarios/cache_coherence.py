"""The counter check of the suite `cache_coherence` on the guest's kernel, with two mounts in one guest.

LUNFS_COUNTER_SECONDS  for each kind of change; default 5, and 25 makes five minutes in total
LUNFS_COUNTER_CHANGES  the kinds to check, separated by spaces; default: all
LUNFS_COUNTER_BIN      tests/src/bin/cache_counter.rs, built; default: a release build of this tree
"""

import os
import shlex

from launcher import Cluster, Lab, host, programs

KINDS_MAX = 12


def run(lab: Lab) -> None:
    seconds = int(os.environ.get("LUNFS_COUNTER_SECONDS", "5"))
    changes = os.environ.get("LUNFS_COUNTER_CHANGES", "").split()
    program = os.environ.get("LUNFS_COUNTER_BIN") or programs.build("--workspace", "--bin", "cache_counter")
    host.run("strip", "-o", lab.share / "cache_counter", program)
    cluster = Cluster(lab, 1)
    [guest] = cluster.nodes
    lab.note(f"Linux {guest.run('uname -r').strip()}")
    guest.run(f"cp /host/cache_counter /usr/local/bin; mkdir /readers; mkfs.lunfs -q -K -j 2 -J 8 {cluster.device}")
    cluster.mount(guest, "node=writer")
    guest.run(f"mount -t lunfs -o node=readers {cluster.device} /readers", 180)

    command = shlex.join(["cache_counter", "/mydata", "/readers", str(seconds), *changes])
    result = guest.attempt(command, KINDS_MAX * (seconds + 120))
    for line in (result.stdout + result.stderr).splitlines():
        if line.startswith(("ok ", "FAILED ")):
            verdict, _, text = line.partition(" ")
            lab.check(verdict == "ok", text)
        else:
            lab.note(line)
    lab.check(result.status == 0, f"cache_counter exits with status {result.status}")
    guest.shut_down()
    cluster.check_volume()
