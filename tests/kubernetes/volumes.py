"""Scenarios in which no node fails. Each returns its figures."""

import json
import re
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import kube
import sidecars
from kube import MIB, NODES, POOL, Failure, Pod, Writer, kubectl, on, until
from sidecars import READ_WRITE_MANY, Plugin


def free_bytes() -> int:
    return int(on("node1", f"df -B1 --output=avail {POOL}").split()[1])


def await_no_leftovers() -> None:
    until("the pool has no volume", lambda: not on("node1", f"find {POOL} -mindepth 3 -path '*/.lunfs-csi/*'"))
    until(
        "no volume is mounted",
        lambda: all(on(node, "grep -c '[.]lunfs /dev' /proc/1/mountinfo") == "1" for node in NODES),
    )


def install() -> str:
    """Only a blank disk is formatted, only on request, and by one node. A node without it gets no label."""
    on("node1", "printf data | dd of=/dev/shared bs=1M seek=3 conv=fsync")
    kube.helm_upgrade(f"image={kube.new_image()},device=/dev/shared,format=true")
    for node in NODES:
        kube.await_agent(node, "is not blank")
    kube.helm_upgrade("format=false")
    kubectl("-n", "lunfs", "delete", "pods", "-l", "app.kubernetes.io/component=node")
    assert on("node1", "head -c 64M /dev/shared | tr -d '\\0'") == "data"
    on("node1", "dd if=/dev/zero of=/dev/shared bs=1M count=4 conv=fsync")
    for node in NODES:
        kube.await_agent(node, "format=true")
    # As an agent of another release, which may have the same disk.
    lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "spec": {"holderIdentity": "another/release"}}
    lease["metadata"] = {"namespace": "kube-system", "name": "lunfs-format"}
    kube.rig("kubectl", "create", "-f", "-", stdin=json.dumps(lease))
    on("node2", "mv /dev/shared /dev/hidden")
    kube.helm_upgrade("format=true")
    kube.await_agent("node1", "waiting for another/release")
    on("node1", "cmp -n 8M /dev/shared /dev/zero")
    kubectl("-n", "kube-system", "delete", "lease", "lunfs-format")
    kube.await_agent("node2", "the device does not exist")
    until("node2 has the plugin", lambda: kube.get("csinode", "node2")["spec"]["drivers"])
    assert sidecars.controller().node == "node1"
    assert kubectl("get", "nodes", "-l", f"{kube.DRIVER}/attached", "-o", "name") == "node/node1"
    began = time.monotonic()
    on("node2", "mv /dev/hidden /dev/shared")
    kube.await_driver()
    assert sum("resource_groups" in kube.agent_log(node).replace(" ", "_") for node in NODES) == 1
    return f"node2 has its label and a controller {time.monotonic() - began:.0f} s after its disk"


def identity() -> str:
    """A node whose device has another volume than the pool's does not become ready."""
    state = ("-n", "lunfs", "configmap", "lunfs-state")
    uuid = kube.get(*state)["data"]["uuid"]
    kubectl("patch", *state, "-p", json.dumps({"data": {"uuid": uuid[::-1]}}))
    kubectl("-n", "lunfs", "delete", "pod", kube.driver_pod("node", "node2")["metadata"]["name"])
    kube.await_agent("node2", "must be the same disk on all nodes")
    assert not kube.is_ready(kube.driver_pod("node", "node2"))
    # As after a reinstallation with a wrong, blank device.
    on("node2", "truncate -s 256M /dev/blank")
    kube.helm_upgrade("device=/dev/blank")
    kube.await_agent("node2", "/dev/blank is blank")
    kubectl("patch", *state, "-p", json.dumps({"data": {"uuid": None, "formatter": None}}))
    kube.await_agent("node2", "not the disk of the mounted pool")
    on("node2", "cmp -n 1M /dev/blank /dev/zero; rm /dev/blank")
    kube.helm_upgrade("device=/dev/shared")
    kube.await_driver()
    return "refused"


def protocol() -> str:
    """The sidecars' opening calls, and the limits of the service accounts."""
    plugin = sidecars.controller()
    assert plugin.retry("Identity/Probe") == {"ready": True}
    assert plugin.call("Identity/GetPluginInfo")["name"] == kube.DRIVER
    for server, method, expected in (
        (plugin, "Identity/GetPluginCapabilities", "CONTROLLER_SERVICE VOLUME_ACCESSIBILITY_CONSTRAINTS ONLINE"),
        (
            plugin,
            "Controller/ControllerGetCapabilities",
            "CREATE_DELETE_VOLUME CREATE_DELETE_SNAPSHOT LIST_SNAPSHOTS CLONE_VOLUME EXPAND_VOLUME"
            " SINGLE_NODE_MULTI_WRITER",
        ),
        (
            sidecars.node_plugin("node1"),
            "Node/NodeGetCapabilities",
            "GET_VOLUME_STATS VOLUME_CONDITION SINGLE_NODE_MULTI_WRITER VOLUME_MOUNT_GROUP",
        ),
    ):
        assert re.findall("[A-Z_]{2,}", str(server.call(method))) == expected.split()
    asked = {"volume_capabilities": [READ_WRITE_MANY]}
    assert plugin.call("Controller/ValidateVolumeCapabilities", volume_id="/", **asked) == {"confirmed": asked}
    for account in ("node", "controller"):
        rights = kubectl("auth", "can-i", "--list", "-n", "lunfs", f"--as=system:serviceaccount:lunfs:lunfs-{account}")
        assert re.search(r"^nodes .*\[get( list watch)?\]", rights, re.M), rights
        assert not re.search(r"^(secrets|pods|\*)", rights, re.M), rights
    assert "node2" in kubectl("-n", "lunfs", "exec", "deployment/lunfs-controller", "--", "lunfs", "status")
    return "the replies match the kubelet's csi.proto"


def manual() -> str:
    """The manual's example."""
    example = (kube.REPOSITORY / "docs/manual/kubernetes.md").read_text().split("```yaml")[1].split("```")[0]
    kube.rig("kubectl", "apply", "-f", "-", stdin=example.replace("busybox", kube.BUSYBOX))
    sidecars.provide("example", 1024 * MIB)
    read = ("exec", "deployment/example", "--", "cat", "/data/pods")
    until("both pods have written", lambda: len(set(kubectl(*read).split())) == 2)
    return "two pods share the volume"


def share() -> str:
    """Two nodes share a claim: flock, fsGroup and a read-only mount."""
    sidecars.provision("shared", 64 * MIB)
    Pod("root", "node1", "shared").run("touch /data/old")
    pods = [Pod(node, node, "shared", runAsUser=1000, runAsGroup=1000, fsGroup=2000) for node in NODES]
    pods[0].run(": >/data/log")
    append = (
        "exec 3>>/data/log; for _ in $(seq 500); do flock 3; echo $(wc -l </data/log) $HOSTNAME >&3; flock -u 3; done"
    )
    list(ThreadPoolExecutor().map(lambda pod: pod.run(append), pods))
    reader = Pod("reader", "node2", "shared", read_only=True)
    words = reader.run("cat /data/log").split()
    assert words[::2] == [str(number) for number in range(1000)]
    turns = sum(words[index] != words[index + 2] for index in range(1, 1999, 2))
    assert turns > 10, turns
    assert reader.run("stat -c %u:%g /data /data/log /data/old").split() == ["0:2000", "1000:2000", "0:2000"]
    assert "Read-only" in reader.error("touch /data/new")
    return f"1000 of 1000 appends by a non-root user, with {turns} changes of node"


def static() -> str:
    """An existing directory as a volume, also after its container has restarted."""
    on("node1", f"mkdir -p {POOL}/site; echo hello >{POOL}/site/index")
    sidecars.create_claim("site", MIB, "")
    sidecars.bind("site", "/site", MIB, mountOptions=["noexec"])
    pod = Pod("site", "node2", "site", "until rm /data/exit 2>/dev/null; do sleep 0.2; done; exit 1")
    assert "noexec" in pod.run("grep ' /data ' /proc/mounts")
    # Another node's rename makes the kernel drop the dentry that is mounted.
    on("node1", f"mv {POOL}/site {POOL}/moved")
    on("node2", f"test ! -e {POOL}/site")
    on("node1", f"mv {POOL}/moved {POOL}/site; touch {POOL}/site/exit")
    until("the container restarts", lambda: pod.restarts() and pod.run("cat /data/index") == "hello")
    return "mounted with its options"


def size() -> str:
    """The limit holds for root on both nodes, expansion lifts it, and deletion returns the space."""
    sidecars.provision("sized", 64 * MIB)
    before, pods = free_bytes(), [Pod(node, node, "sized") for node in NODES]

    def fill(limit: int) -> float:
        command = f"dd if=/dev/zero of=/data/$HOSTNAME-{limit} bs=64k count=3200"
        for error in ThreadPoolExecutor().map(lambda pod: pod.error(command), pods):
            assert "quota exceeded" in error, error
        assert int(pods[1].run("df -m /data").split()[-5]) == limit
        used = int(pods[0].run("sync /data/*; du -sk /data").split()[0]) / 1024
        assert 0.95 * limit <= used <= 1.05 * limit, used
        return used

    def is_reported() -> bool:
        summary = json.loads(kubectl("get", "--raw", "/api/v1/nodes/node1/proxy/stats/summary"))
        claims = [volume for pod in summary["pods"] for volume in pod.get("volume", []) if "pvcRef" in volume]
        return any(claim["capacityBytes"] == 128 * MIB and claim["usedBytes"] > 120 * MIB for claim in claims)

    first = fill(64)
    sidecars.expand("sized", 128 * MIB)
    second = fill(128)
    until("the kubelet reports the usage", is_reported)
    pods[0].run("chown -R 7:7 /data; chmod 1700 /data")
    full = free_bytes()
    sidecars.delete_all()
    until("the space is free", lambda: free_bytes() >= before)
    return f"{first:.1f} of 64 MiB, then {second:.1f} of 128 MiB; {(free_bytes() - full) / MIB:.1f} MiB returned"


def upgrade() -> str:
    """Writers with open files and locks see no error while the driver is deleted and upgraded five times."""
    sidecars.provision("upgraded", 64 * MIB)
    writers, pauses = [Writer(node, node, "upgraded") for node in NODES], []
    for _ in range(5):
        daemons = {node: kube.daemon(node) for node in NODES}
        kubectl("-n", "lunfs", "delete", "pods", "--all")
        kube.await_driver()
        assert daemons == {node: kube.daemon(node) for node in NODES}
        kube.helm_upgrade(f"image={kube.new_image()}")
        kube.await_driver()
        for writer in writers:
            assert kube.daemon(writer.name) != daemons[writer.name]
            pauses += [int(pause) for pause in re.findall(r"pause.ms\W+(\d+)", kube.agent_log(writer.name))]
            writer.await_progress()
    image = kube.new_image()
    kube.rig("helm", "uninstall", "-n", "lunfs", "--wait", "lunfs")
    until("the driver is gone", lambda: not kube.get("-n", "lunfs", "pods")["items"])
    writers[0].await_progress()
    # Both nodes now upgrade at once.
    kube.helm_upgrade(f"image={image},device=/dev/shared,format=true")
    kube.await_driver()
    for writer in writers:
        writer.await_progress()
        assert writer.restarts() == 0 and not kubectl("logs", writer.name)
        assert len(on(writer.name, "ls /var/lib/lunfs/lunfs/bin").split()) == 1
    writers[0].error("flock -n /data/node2.lock true")
    count = kube.assert_nothing_lost(writers[0], *writers)
    return f"{count} synced appends, no error; {len(pauses)} restarts paused for {min(pauses)} to {max(pauses)} ms"


def scale() -> str:
    """500 volumes are created and deleted, with flat time per volume."""
    plugin, figures = sidecars.controller(), []
    plugin.retry("Identity/Probe")
    names = [f"pvc-{number:036}" for number in range(500)]
    for method in ("CreateVolume", "DeleteVolume"):
        times = []
        for name in names:
            request = sidecars.creation(name, MIB) if method == "CreateVolume" else {"volume_id": name}
            began = time.monotonic()
            plugin.call(f"Controller/{method}", **request)
            times.append(1000 * (time.monotonic() - began))
        medians = [statistics.median(times[start : start + 100]) for start in range(0, 500, 100)]
        # A cost that grows linearly would give a factor of up to nine.
        assert 1 / 3 < medians[-1] / medians[0] < 3, medians
        assert len(on("node2", f"ls {POOL}/.lunfs-csi/volumes").split()) == (500 if method == "CreateVolume" else 0)
        figures.append(f"{method} {', '.join(f'{median:.1f}' for median in medians)} ms")
    return f"median of each hundred: {'; '.join(figures)}"


def interrupt(component: str, system_call: str, method: str, **request: Any) -> None:
    """Kills a plugin when `method` reaches `system_call`, and repeats the call on its successor."""

    def connect() -> Plugin:
        plugin = sidecars.controller() if component == "controller" else sidecars.node_plugin("node1")
        plugin.retry("Identity/Probe")
        return plugin

    plugin = connect()
    pid = on(plugin.node, f"pgrep -f '^lunfs csi {component}'")
    strace = ["strace", "-f", "-o", "/dev/null", "-e", f"inject={system_call}:signal=KILL", "-p", pid]
    with subprocess.Popen([kube.RIG, "exec", plugin.node, "timeout", "60", *strace], stderr=subprocess.PIPE) as tracer:
        assert tracer.stderr and b"attached" in tracer.stderr.readline()
        try:
            plugin.call(method, **request)
        except Failure as failure:
            assert "UNAVAILABLE" in str(failure), failure
        else:
            raise Failure(f"{method} did not call {system_call}")
        tracer.communicate()
    # A new pod starts without the kubelet's back-off.
    kubectl("-n", "lunfs", "delete", "pod", kube.driver_pod(component, plugin.node)["metadata"]["name"])
    kube.await_driver()
    connect().call(method, **request)


def kills() -> str:
    """A plugin that is killed in the middle of each call leaves no mount or directory behind."""
    interrupt("controller", "ioctl", "Controller/CreateVolume", **sidecars.creation("killed", MIB))
    larger = {"required_bytes": 2 * MIB}
    interrupt("controller", "fstatfs", "Controller/ControllerExpandVolume", volume_id="killed", capacity_range=larger)
    # The kubelet removes the directories of pods that it does not know.
    kube.create("Pod", "owner", {"nodeName": "node1", "containers": [{"name": "main", "image": kube.BUSYBOX}]})
    until("the pod runs", lambda: kube.is_ready(kube.get("pod", "owner")))
    path = f"/var/lib/kubelet/pods/{kube.get('pod', 'owner')['metadata']['uid']}/target"
    target = {"volume_id": "killed", "target_path": path}
    interrupt("node", "move_mount", "Node/NodePublishVolume", volume_capability=READ_WRITE_MANY, **target)
    assert on("node1", f"grep -c {path} /proc/1/mountinfo") == "1"
    interrupt("node", "statfs", "Node/NodeGetVolumeStats", volume_id="killed", volume_path=path)
    interrupt("node", "unlinkat", "Node/NodeUnpublishVolume", **target)
    on("node1", f"test ! -e {path}")
    interrupt("controller", "fsync", "Controller/DeleteVolume", volume_id="killed")
    await_no_leftovers()
    return "6 calls killed and repeated; no mount or directory left"
