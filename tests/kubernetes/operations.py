"""Routine operations beside a database and a writer. Each scenario returns its figures."""

import json
import os
import re
import subprocess
import time
from pathlib import Path

import failures
import kube
import sidecars
from database import Database
from kube import MIB, NODES, POOL, SHARE, Pod, Writer, kubectl, on, until


class Load:
    """PostgreSQL starts on node2. Each node has a writer on a shared claim, and that of node1 must see no error."""

    def __init__(self, name: str):
        sidecars.provision(name, 256 * MIB, "ReadWriteOnce")
        sidecars.provision(f"{name}-shared", 64 * MIB)
        self.writers = [Writer(node, node, f"{name}-shared") for node in NODES]
        kubectl("cordon", "node1")
        self.database = Database(name)
        kubectl("uncordon", "node1")
        self.database.client.start()
        self.database.await_node("node2")

    def roll_out(self) -> None:
        """With the default strategy the new pod waits, as for any ReadWriteOnce volume."""
        deployment = f"deployment/{self.database.name}"
        kubectl("cordon", "node2")
        kubectl("delete", "events", "--all")
        kubectl("rollout", "restart", deployment)
        until("the new pod is refused", lambda: "in use on another node" in kubectl("get", "events"))
        assert self.database.await_commits() == "node2"
        strategy = {"type": "Recreate", "rollingUpdate": None}
        kubectl("patch", deployment, "-p", json.dumps({"spec": {"strategy": strategy}}))
        self.database.await_node("node1")
        kubectl("uncordon", "node2")

    def finish(self, moves: int = 1) -> str:
        healthy = self.writers[0]
        healthy.await_progress()
        assert not healthy.restarts() and not kubectl("logs", healthy.name)
        appends = kube.assert_nothing_lost(healthy, *self.writers)
        return f"{self.database.finish(moves)}, and all {appends} synced appends"


def await_departure(node: str) -> None:
    until(f"{node} has left the pool", lambda: on(node, "pgrep -cf '^[^ ]*/lunfs mount ' || :") == "0")


def rollout() -> str:
    """A rollout moves the database to the other node, and never runs two servers."""
    load = Load("rollout")
    load.roll_out()
    return load.finish()


def drain() -> str:
    """A drained node leaves the pool, returns for a pod, and is then powered off, deleted and replaced."""
    load = Load("drain")
    kubectl("drain", "node2", "--ignore-daemonsets", "--delete-emptydir-data", "--force")
    drained = time.monotonic()
    await_departure("node2")
    seconds = time.monotonic() - drained
    spec = kube.get("pod", "node1")["spec"] | {"nodeName": "node2", "nodeSelector": None}
    spec["containers"][0]["command"] = None
    kube.create("Pod", "visitor", spec)
    until("node2 returns for a pod", lambda: kube.is_ready(kube.get("pod", "visitor")))
    kubectl("delete", "pod", "visitor")
    await_departure("node2")
    failures.power_off("node2")
    kubectl("delete", "node", "node2")
    load.database.await_node("node1")
    sidecars.provision("afterwards", MIB)
    assert not failures.is_blocked()
    kube.rig("boot", "node2")
    until("node2 is ready", lambda: kube.is_ready(kube.get("node", "node2")))
    kube.await_driver()
    return f"left {seconds:.1f} s after the drain; {load.finish()}"


def taint() -> str:
    """A NoExecute taint removes a node's pods and their mounts, and the database moves."""
    load = Load("taint")
    kubectl("taint", "node", "node2", "maintenance=yes:NoExecute")
    until("the pods are gone", lambda: not kube.get("pods", "--field-selector=spec.nodeName=node2")["items"])
    load.database.await_node("node1")
    await_departure("node2")
    kubectl("taint", "node", "node2", "maintenance-")
    kube.await_driver()
    return load.finish()


def fenced() -> str:
    """The database moves when its node's daemon is fenced, and the old server cannot write after the node's return."""
    load = Load("fenced")
    kubectl("cordon", "node2")
    kubectl("scale", "deployment/fenced", "--replicas=2")
    guardian = on("node2", "pgrep -f '^[^ ]*/lunfs mount .*--guard'")
    on("node2", f"kill -STOP {guardian}; kill -KILL {kube.daemon('node2')}")
    until("the pool is blocked", failures.is_blocked)
    kube.lunfs("node1", f"evict --confirm-dead {POOL} node2")
    on_node1 = ("pods", "-l", "app=fenced", "--field-selector=spec.nodeName=node1")
    until("the second server runs", lambda: kube.is_ready(kube.get(*on_node1)["items"][0]))
    on("node2", f"kill -CONT {guardian}")
    load.database.await_node("node1")
    kube.await_agent("node2", "killed a pod")
    load.writers[1].await_progress()
    # The volume returns to the first pod, whose mount is stale.
    kubectl("cordon", "node1")
    kubectl("delete", *on_node1)
    load.database.await_node("node2")
    kubectl("uncordon", "node1")
    kubectl("uncordon", "node2")
    return load.finish(moves=2)


def copies() -> str:
    """The snapshot of a busy database has its commits. Copies of a stopped one equal it."""
    sidecars.provision("source", 256 * MIB, "ReadWriteOnce")
    database, plugin, handle = Database("source"), sidecars.controller(), sidecars.handle_of("source")
    database.client.start()
    database.await_commits()
    committed = database.rows()
    running = plugin.call("Controller/CreateSnapshot", name="running", source_volume_id=handle)
    assert plugin.call("Controller/ListSnapshots", source_volume_id=handle) == {"entries": [running]}
    database.finish(moves=0)
    sidecars.provision("recovered", 256 * MIB, volume_content_source={"snapshot": {"snapshot_id": "running"}})
    assert Database("recovered").rows() >= committed
    kubectl("delete", "deployments", "--all", "--cascade=foreground")
    volumes = f"cd {POOL}/.lunfs-csi/volumes;"
    on("node1", f"{volumes} cd {handle}; mknod null c 1 3; install -m 6755 -o 7 -g 8 /bin/true program")
    began = time.monotonic()
    snapshot = plugin.retry("Controller/CreateSnapshot", name="stopped", source_volume_id=handle)["snapshot"]
    seconds = time.monotonic() - began
    assert snapshot["ready_to_use"] and snapshot["creation_time"] and snapshot["size_bytes"] == str(256 * MIB)
    sidecars.provision("restored", 256 * MIB, volume_content_source={"snapshot": {"snapshot_id": "stopped"}})
    sidecars.provision("cloned", 256 * MIB, volume_content_source={"volume": {"volume_id": handle}})
    handles = map(sidecars.handle_of, ("source", "restored", "cloned"))
    assert len({on("node2", f"{volumes} cd {it}; tar --sort=name -c . | cksum") for it in handles}) == 1
    for name in ("running", "stopped"):
        plugin.call("Controller/DeleteSnapshot", snapshot_id=name)
    size = on("node1", f"{volumes} cd {handle}; echo $(find | wc -l) files of $(du -sm | cut -f1) MiB")
    return f"{len(committed)} commits restored; {size} took {seconds:.1f} s"


def settings() -> str:
    """The chart sets a fence agent and a metrics Service, and the remedies work in the pod."""
    agent = '[agent]\nprogram = "fence_dummy"\n'
    agent += "".join(f'nodes.{node}.status_file = "{SHARE}/{node}.power"\n' for node in NODES)
    for node in NODES:
        (SHARE / f"{node}.power").write_text("on")
    kube.helm_upgrade("fencing.agentSecret=fence,fencing.methods={no-reservation},metricsPort=9745")
    until("an agent misses the Secret", lambda: any("agent.toml" in kube.agent_log(node) for node in NODES))
    kubectl("-n", "lunfs", "create", "secret", "generic", "fence", f"--from-literal=agent.toml={agent}")
    kubectl("-n", "lunfs", "delete", "pods", "-l", "app.kubernetes.io/component=node")
    kube.await_driver()
    in_pod = ("-n", "lunfs", "exec", "daemonset/lunfs-node", "--", "lunfs")
    kubectl(*in_pod, "clear", POOL)
    until("the pool is healthy", lambda: kubectl(*in_pod, "status", "--check", POOL))
    assert "no-reservation" in kubectl(*in_pod, "fence", "show", POOL)
    kubectl(*in_pod, "doctor", POOL)
    kubectl("drain", "node2", "--ignore-daemonsets", "--delete-emptydir-data")
    await_departure("node2")
    kubectl("uncordon", "node2")
    assert "10.77.0.12:9745" in kubectl("-n", "lunfs", "get", "endpoints", "lunfs-metrics")
    until("node2 serves metrics", lambda: "lunfs_" in on("node1", "busybox wget -qO- 10.77.0.12:9745/metrics"))
    chart = ("lunfs", kube.REPOSITORY / "packaging/helm", "-n", "lunfs")
    optional = "image=x,device=/dev/x,snapshots=true,storageClass.parameters.uid=1000000"
    rendered = kube.rig("helm", "template", *chart, "--set", f"{optional},storageClass.parameters.pointInTime=false")
    assert "csi-snapshotter" in rendered and 'uid: "1000000"' in rendered and 'pointInTime: "false"' in rendered
    reset = 'fencing.agentSecret="",fencing.methods=[],metricsPort=0'
    kube.rig("helm", "upgrade", *chart, "--reuse-values", "--set-json", reset)
    kube.await_driver()
    kubectl("-n", "lunfs", "delete", "secret", "fence")
    assert "agent was removed" in kubectl(*in_pod, "fence", "set", POOL, "reservation")
    return "HEALTHY with the agent of the Secret"


def options() -> str:
    """The chart applies the values for OpenShift and GKE, and its snapshot class is the driver's only default."""
    group, is_default = "snapshot.storage.k8s.io", "snapshot.storage.kubernetes.io/is-default-class"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    spec = {
        "group": group,
        "scope": "Cluster",
        "names": {"kind": "VolumeSnapshotClass", "plural": "volumesnapshotclasses"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    metadata = {"name": f"volumesnapshotclasses.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved"}}
    definition = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "spec": spec}
    kube.rig("kubectl", "create", "-f", "-", stdin=json.dumps(definition | {"metadata": metadata}))
    until("the API has snapshot classes", lambda: kube.get("volumesnapshotclasses"))
    kube.helm_upgrade(f"snapshots=true,sidecars.snapshotter={kube.BUSYBOX},openshift=true,priorityQuota=true")
    kube.await_driver()
    assert kube.get("volumesnapshotclass", "lunfs")["metadata"]["annotations"][is_default] == "true"
    assert kube.get("-n", "lunfs", "resourcequota", "lunfs-critical-pods")
    for account in ("node", "controller"):
        rights = kubectl("auth", "can-i", "--list", "-n", "lunfs", f"--as=system:serviceaccount:lunfs:lunfs-{account}")
        assert re.search(r"^securitycontextconstraints\S* .*\[privileged\] +\[use\]", rights, re.M), rights
    own = {"apiVersion": f"{group}/v1", "kind": "VolumeSnapshotClass", "driver": kube.DRIVER}
    metadata = {"name": "own", "annotations": {is_default: "true"}}
    kube.rig("kubectl", "create", "-f", "-", stdin=json.dumps(own | {"metadata": metadata}))
    kube.helm_upgrade("openshift=false,priorityQuota=false")
    assert kube.get("volumesnapshotclass", "lunfs")["metadata"]["annotations"][is_default] == "false"
    kube.helm_upgrade("snapshots=false")
    kube.await_driver()
    kubectl("delete", "crd", f"volumesnapshotclasses.{group}")
    return "applied; the class yields to an operator's default"


def install_release(commit: str) -> None:
    build = [str(kube.REPOSITORY / "tests/runner/build-release"), commit]
    program = os.environ.get(f"LUNFS_{commit.upper()}_BIN") or subprocess.check_output(build, text=True).strip()
    subprocess.run(["strip", "-o", SHARE / commit, Path(program)], check=True)
    chart = kube.STATE / "released.tgz"
    archive = ["git", "archive", "--prefix=lunfs/", "-o", str(chart), f"{commit}:packaging/helm"]
    subprocess.run(archive, cwd=kube.REPOSITORY, check=True)
    kube.uninstall()
    on("node1", "blkdiscard --force /dev/shared")
    kube.helm_upgrade(f"image={kube.new_image(SHARE / commit)},device=/dev/shared,format=true", chart)
    kube.await_driver()


def previous() -> str:
    """An upgrade from 0.5.0 disturbs no pod and keeps its snapshots."""
    install_release("0fd96f33")
    load = Load("previous")
    sidecars.provision("keys", 16 * MIB)
    pod = Pod("keys", "node1", "keys", runAsUser=1000, fsGroup=2000)
    new_key = "umask 77; rm -f /data/key; echo secret >/data/key; stat -c %a /data/key"
    assert pod.run(new_key) == "600"
    sidecars.controller().retry("Controller/CreateSnapshot", name="old", source_volume_id=sidecars.handle_of("keys"))
    kube.helm_upgrade(f"image={kube.new_image()}")
    kube.await_driver()
    assert pod.run(new_key) == "600"
    assert not any(pod["status"]["containerStatuses"][0]["restartCount"] for pod in kube.get("pods")["items"])
    plugin, committed = sidecars.controller(), load.database.rows()
    plugin.retry("Controller/CreateSnapshot", name="new", source_volume_id=sidecars.handle_of("previous"))
    assert [it["snapshot"]["snapshot_id"] for it in plugin.call("Controller/ListSnapshots")["entries"]] == [
        "new",
        "old",
    ]
    for name in ("new", "old"):
        sidecars.provision(name, 256 * MIB, volume_content_source={"snapshot": {"snapshot_id": name}})
        plugin.call("Controller/DeleteSnapshot", snapshot_id=name)
    assert Database("new").rows() >= committed
    assert Pod("old", "node2", "old", runAsUser=1000, fsGroup=2000).run(f"cat /data/key; {new_key}") == "secret\n600"
    return load.finish(moves=0)
