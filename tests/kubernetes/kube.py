"""The cluster of `rig`, and the chart's release in it."""

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Optional, TypeVar

T = TypeVar("T")

REPOSITORY = Path(__file__).resolve().parents[2]
RIG = Path(__file__).resolve().with_name("rig")
STATE = Path(os.environ["KUBE_RIG"])
SHARE = STATE / "share"
NODES = ("node1", "node2")
BUSYBOX = "localhost/busybox:rig"
DRIVER = "lunfs.csi.lunfs"
POOL = "/var/lib/lunfs/lunfs/mount"
MIB = 1 << 20


class Failure(Exception):
    """A command has failed, or a condition has not come true."""


def rig(*arguments: object, stdin: str = "") -> str:
    command = [str(word) for word in (RIG, *arguments)]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=400)
    if done.returncode:
        raise Failure(f"{' '.join(command[1:])}: status {done.returncode}\n{done.stdout}{done.stderr}")
    return done.stdout.strip()


def until(what: str, condition: Callable[[], Optional[T]], seconds: float = 180) -> T:
    end, last = time.monotonic() + seconds, ""
    while time.monotonic() < end:
        try:
            if result := condition():
                return result
        except Failure as failure:
            last = f": {failure}"
        time.sleep(0.5)
    raise Failure(f"timed out waiting until {what}{last}")


def kubectl(*arguments: object) -> str:
    return rig("kubectl", *arguments)


def get(*arguments: str) -> Any:
    return json.loads(kubectl("get", "-o", "json", *arguments))


def create(kind: str, name: str, spec: dict[str, Any]) -> None:
    version = "apps/v1" if kind == "Deployment" else "v1"
    manifest = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
    rig("kubectl", "create", "-f", "-", stdin=json.dumps(manifest))


def on(node: str, script: str) -> str:
    return rig("exec", node, "sh", "-ec", script)


def lunfs(node: str, arguments: str) -> str:
    return on(node, f"{SHARE}/lunfs {arguments}")


def daemon(node: str) -> int:
    return int(on(node, "pgrep -f -- '/lunfs mount .*--detached$'").split()[-1])


def new_image(source: Path = SHARE / "lunfs") -> str:
    """Each has a different program file, as a new release would."""
    name, program = f"lunfs-{time.time_ns()}", STATE / "images/lunfs"
    program.write_bytes(source.read_bytes() + name.encode())
    program.chmod(0o755)
    rig("image", name, program)
    return f"localhost/{name}:rig"


def helm_upgrade(values: str, chart: Path = REPOSITORY / "packaging/helm") -> None:
    sidecars = f"sidecars.provisioner={BUSYBOX},sidecars.resizer={BUSYBOX}"
    options = ["-n", "lunfs", "--create-namespace", "--reuse-values", "--set", f"{sidecars},{values}"]
    rig("helm", "upgrade", "--install", "lunfs", chart, *options)


def uninstall() -> None:
    """Follows the manual, and checks the disk."""
    rig("helm", "uninstall", "-n", "lunfs", "lunfs")
    until("the driver is gone", lambda: not get("-n", "lunfs", "pods")["items"])
    for node in NODES:
        on(node, f"/var/lib/lunfs/lunfs/bin/*/lunfs umount {POOL}")
    lunfs("node1", "fsck -n -f /dev/shared")


def driver_pod(component: str, node: Optional[str] = None) -> Any:
    for pod in get("-n", "lunfs", "pods", "-l", f"app.kubernetes.io/component={component}")["items"]:
        placed = pod["spec"].get("nodeName")
        if "deletionTimestamp" not in pod["metadata"] and placed and node in (None, placed):
            return pod
    raise Failure(f"no {component} pod")


def is_ready(item: Any) -> bool:
    return any(it["type"] == "Ready" and it["status"] == "True" for it in item["status"].get("conditions", []))


def await_driver() -> None:
    for workload in ("daemonset/lunfs-node", "deployment/lunfs-controller"):
        kubectl("-n", "lunfs", "rollout", "status", "--timeout=240s", workload)
    until("the pools are mounted", lambda: all(daemon(node) and is_ready(driver_pod("node", node)) for node in NODES))


def agent_log(node: str) -> str:
    return kubectl("-n", "lunfs", "logs", driver_pod("node", node)["metadata"]["name"])


def await_agent(node: str, text: str) -> None:
    until(f"the agent of {node} logs '{text}'", lambda: text in agent_log(node))


class Pod:
    """Has the claim on /data and SHARE on /share. `script` ends at its first error, and is then restarted."""

    init_containers: tuple[Any, ...] = ()
    sub_paths: tuple[str, ...] = ()

    def __init__(self, name: str, node: str, claim: str, script: str = "", read_only: bool = False, **security: int):
        self.name = name
        mounts = [{"name": volume, "mountPath": f"/{volume}"} for volume in ("data", "share")]
        mounts += [{"name": "data", "mountPath": f"/{path}", "subPath": path} for path in self.sub_paths]
        command = ["sh", "-ec", f"{script}\nexec sleep infinity"]
        spec = {
            "nodeSelector": {"kubernetes.io/hostname": node},
            "terminationGracePeriodSeconds": 1,
            "securityContext": security,
            "containers": [{"name": "main", "image": BUSYBOX, "command": command, "volumeMounts": mounts}],
            "initContainers": self.init_containers,
            "volumes": [
                {"name": "data", "persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}},
                {"name": "share", "hostPath": {"path": str(SHARE)}},
            ],
        }
        create("Pod", name, spec)
        until(f"pod {name} runs", lambda: is_ready(get("pod", name)))

    def run(self, script: str) -> str:
        return kubectl("exec", self.name, "--", "sh", "-ec", script)

    def error(self, command: str) -> str:
        """The output of a command that must fail."""
        return self.run(f"! ({command}) 2>&1")

    def restarts(self) -> int:
        return int(get("pod", self.name)["status"]["containerStatuses"][0]["restartCount"])


class Writer(Pod):
    """Appends numbered lines to /data/log under flock, and notes each outside the pool once it is synced."""

    def __init__(self, name: str, node: str, claim: str):
        self.notes = SHARE / name
        self.notes.write_text("")
        script = f"""exec 3>>/data/log 4>/data/{name}.lock; flock 4; n=$(wc -l </share/{name})
            while :; do
                n=$((n + 1)); flock 3; echo {name}-$n >&3; sync /data/log; flock -u 3
                echo {name}-$n >>/share/{name}; sleep 0.1
            done"""
        super().__init__(name, node, claim, script)
        self.await_progress()

    def synced(self) -> list[str]:
        return self.notes.read_text().split()

    def await_progress(self) -> None:
        before = len(self.synced())
        until(f"{self.name} writes", lambda: len(self.synced()) > before + 1)


def assert_nothing_lost(reader: Pod, *writers: Writer) -> int:
    """Returns the number of synced lines."""
    synced = {line for writer in writers for line in writer.synced()}
    lost = synced - set(reader.run("cat /data/log").split())
    assert not lost, lost
    return len(synced)
