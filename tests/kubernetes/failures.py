"""Scenarios in which a daemon or a node fails. Each returns its figures."""

import time

import kube
import sidecars
from kube import MIB, NODES, POOL, SHARE, Pod, Writer, kubectl, on, until

TAINT = "node.kubernetes.io/out-of-service"
# An agent judges an unfenced node twice a second.
OBSERVE_SECONDS = 8


class IdlePod(Pod):
    init_containers = ({"name": "init", "image": kube.BUSYBOX, "command": ["true"]},)
    sub_paths = ("part",)


def is_watched(node: str) -> bool:
    """Whether a taint would count for the node's present incarnation."""
    incarnation = kube.get("-n", "lunfs", "configmap", "lunfs-state")["data"].get(f"untainted.{node}")
    return f'"{incarnation}"' in kube.lunfs("node1", f"status --json {POOL}")


def power_off(node: str) -> None:
    kube.rig("kill", node)
    until(f"{node} is NotReady", lambda: not kube.is_ready(kube.get("node", node)))


def taint(node: str) -> None:
    kubectl("taint", "node", node, f"{TAINT}=nodeshutdown:NoExecute")


def restore(node: str) -> None:
    kubectl("taint", "node", node, f"{TAINT}-")
    kube.rig("boot", node)
    until(f"{node} is ready", lambda: kube.is_ready(kube.get("node", node)))
    kube.await_driver()


def is_blocked() -> bool:
    return "BLOCKED" in kube.lunfs("node1", f"status {POOL}")


def assert_stays_blocked() -> None:
    until("the pool is blocked", is_blocked)
    time.sleep(OBSERVE_SECONDS)
    assert is_blocked()


def lose_state(claim: str, node: str, kill: str) -> float:
    """Returns the seconds until a pod that ignores its errors has been restarted and writes again."""
    sidecars.provision(claim, 64 * MIB)
    peer = Writer(f"{claim}-peer", NODES[1 - NODES.index(node)], claim)
    bystander = {"nodeName": node, "containers": [{"name": "main", "image": kube.BUSYBOX}]}
    kube.create("Pod", f"{claim}-bystander", bystander)
    # Each run appends 1, 2, 3... to its own file, by name and without syncing.
    script = f"""ls /data/log >/dev/null || touch /share/{claim}.empty
        echo >>/share/{claim}; run=$(wc -l </share/{claim}); exec 3</data; n=1
        while :; do echo $n >>/data/run$run && n=$((n + 1)); sleep 0.01; done"""
    (SHARE / claim).write_text("")
    pod, idle = Pod(claim, node, claim, script), IdlePod(f"{claim}-idle", node, claim, "cd /data")
    sidecars.provision(f"{claim}-other", MIB, "ReadWriteOnce")
    neighbour = Pod(f"{claim}-other", node, f"{claim}-other", "exec 3>/data/file; echo >&3; sync /data/file")
    began, volume = time.monotonic(), f"{POOL}/.lunfs-csi/volumes/{sidecars.handle_of(claim)}"
    # This change is certain to be lost. Its author exits, so it could have been a command of any pod of the claim.
    on(node, f"pids={kill}; sync {POOL}; setsid -w touch {volume}/part/lost; kill -KILL $pids")
    until("the restarted pod writes", lambda: peer.run("cat /data/run[2-9]"))
    seconds = time.monotonic() - began
    old = peer.run("cat /data/run1 || :").split()
    assert old == [str(number + 1) for number in range(len(old))], "the old process went on over lost writes"
    until("the idle pod writes", lambda: idle.restarts() and idle.run("touch /data/idle /part/idle; echo ok"))
    assert peer.run("ls /data/part") == "idle"
    assert kube.get("pod", idle.name)["status"]["initContainerStatuses"][0]["restartCount"]
    until("the node accepts changes", lambda: on(node, f"touch {POOL}; echo ok"))
    peer.await_progress()
    assert pod.restarts() and not peer.restarts() and not (SHARE / f"{claim}.empty").exists()
    assert kube.get("pod", f"{claim}-bystander")["status"]["containerStatuses"][0]["restartCount"] == 0
    until("the other claim is writable", lambda: neighbour.run("touch /data/new; echo ok"))
    until("only a dead mount restarts its pod", lambda: bool(neighbour.restarts()) == (claim == "remount"))
    sidecars.delete_all()
    return seconds


def loss() -> str:
    """After a daemon has lost changes, only the pods of that claim restart, with and without cgroup v2."""
    seconds = [lose_state(f"loss-{node}", node, str(kube.daemon(node))) for node in NODES]
    return f"writing again after {seconds[0]:.1f} s on node1 and {seconds[1]:.1f} s on node2"


def remount() -> str:
    """The same when the guardian dies too, so that the pods' mounts are dead."""
    seconds = lose_state("remount", "node1", "$(pgrep -f '^[^ ]*/lunfs mount ')")
    return f"writing again after {seconds:.1f} s"


def failover() -> str:
    """A killed node blocks the pool while it is only NotReady. After the taint the other node's pod goes on."""
    sidecars.provision("failover", 64 * MIB)
    survivor, victim = (Writer(node, node, "failover") for node in NODES)
    until("the agents know node2", lambda: is_watched("node2"))
    victim.run(
        "flock /data/log sh -c 'touch /held; sleep 999' >/dev/null 2>&1 & until [ -e /held ]; do sleep 0.1; done"
    )
    killed = time.monotonic()
    power_off("node2")
    not_ready, count = time.monotonic() - killed, len(survivor.synced())
    assert_stays_blocked()
    # What an agent knows must outlive it, and its pod must start on a blocked pool.
    kubectl("-n", "lunfs", "delete", "pod", kube.driver_pod("node", "node1")["metadata"]["name"])
    kube.await_agent("node1", "add the taint")
    uid = kube.get("pod", survivor.name)["metadata"]["uid"]
    path = f"/var/lib/kubelet/pods/{uid}/volumes/kubernetes.io~csi/failover/mount"
    request, plugin = {"volume_id": sidecars.handle_of("failover"), "volume_path": path}, sidecars.node_plugin("node1")
    until("the volume is abnormal", lambda: "BLOCKED" in str(plugin.call("Node/NodeGetVolumeStats", **request)))
    assert plugin.retry("Node/NodeGetVolumeStats", **request)["volume_condition"]["abnormal"]
    assert len(survivor.synced()) == count
    tainted = time.monotonic()
    taint("node2")
    survivor.await_progress()
    resumed = time.monotonic() - tainted
    sidecars.provision("afterwards", MIB)
    count = kube.assert_nothing_lost(survivor, survivor, victim)
    assert survivor.restarts() == 0
    restore("node2")
    return f"NotReady after {not_ready:.0f} s; writing {resumed:.1f} s after the taint; all {count} synced appends kept"


def stale() -> str:
    """A taint that a node has outlived confirms nothing until it is added again."""
    until("the agents know node2", lambda: is_watched("node2"))
    taint("node2")
    until("the agents discard the taint", lambda: not is_watched("node2"))
    power_off("node2")
    assert_stays_blocked()
    kube.await_agent("node1", "may be older than the failure")
    kubectl("taint", "node", "node2", f"{TAINT}-")
    until("the agent sees node2 untainted", lambda: is_watched("node2"))
    taint("node2")
    until("node2 is recovered", lambda: not is_blocked())
    restore("node2")
    return "blocked with the old taint, recovered with a new one"


def outage() -> str:
    """Both nodes lose power and one returns. Its pod waits for the pool, which mounts once the other is tainted."""
    sidecars.provision("outage", 64 * MIB)
    sidecars.provision("outage-once", MIB, "ReadWriteOnce")
    holder = Writer("holder", "node1", "outage-once")
    writers = [Writer(node, node, "outage") for node in NODES]
    until("the agents know node2", lambda: is_watched("node2"))
    kube.rig("kill", "node1")
    power_off("node2")
    count = len(writers[0].synced())
    kube.rig("boot", "node1")
    kube.await_agent("node1", "lunfs mount failed")
    assert len(writers[0].synced()) == count
    tainted = time.monotonic()
    taint("node2")
    writers[0].await_progress()
    resumed = time.monotonic() - tainted
    holder.await_progress()
    assert "rejected the plugin" not in str(kube.driver_pod("node", "node1")["status"])
    count = until("the pod can be entered", lambda: kube.assert_nothing_lost(writers[0], *writers))
    restore("node2")
    return f"writing {resumed:.0f} s after the taint; all {count} synced appends kept"
