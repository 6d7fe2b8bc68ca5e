"""A node whose daemon and guardian are killed or stopped is fenced by LIO; the stopped one rejoins."""

import time

from launcher import Cluster, Lab, wait_until


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 2, "lio")
    survivor, victim = cluster.nodes
    cluster.format()
    cluster.mount(survivor, "lease=10")
    cluster.mount(victim)

    def signal_and_take_over(signal: str) -> str:
        victim.run(f"echo before > /mydata/{signal}; sync /mydata/{signal} /mydata")
        processes = " ".join(victim.run("pgrep -f -- --detached").split())
        victim.run(f"kill -{signal} {processes}")
        started = time.monotonic()
        content = survivor.run(f"cat /mydata/{signal}", 200)
        lab.check(content == "before\n", f"SIG{signal}: fsynced data is read after {time.monotonic() - started:.1f} s")
        survivor.run(f"echo after > /mydata/{signal}")
        return processes

    signal_and_take_over("KILL")
    victim.run("umount --lazy /mydata")
    cluster.mount(victim)
    victim.run(f"kill -CONT {signal_and_take_over('STOP')}")
    content = wait_until("the fenced node rejoins", lambda: victim.attempt("cat /mydata/STOP").stdout, 120)
    lab.check(content == "after\n", "the fenced node rejoins and reads the current data")
    for node in cluster.nodes:
        cluster.unmount(node)
    cluster.check_volume()
