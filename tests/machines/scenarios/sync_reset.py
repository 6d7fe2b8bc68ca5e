"""Files survive a reset after sync(2) and syncfs(2), and a sync ends although its daemon or anchor is killed."""

import json

from launcher import Cluster, Guest, Lab, wait_until

# Only a sync commits.
OPTIONS = "commit=3600"
DAEMON = """$(grep -o '"pid":[0-9]*' /run/lunfs/$(mountpoint -d /mydata).json | cut -d: -f2)"""
RESTARTS = "for round in 1 2 3; do lunfs restart /mydata; done"
# Leaves about 40 MiB available, and fills that with dirty pages of another filesystem.
PRESSURE = """python3 -c '
import os, re, time
available = int(re.search(r"MemAvailable: *(\\d+)", open("/proc/meminfo").read())[1]) << 10
memory = b"x" * (available - (40 << 20))
file, began = os.open("/var/tmp/dirty", os.O_WRONLY | os.O_CREAT), time.monotonic()
for number in range(1 << 30):
    os.pwrite(file, bytes(1 << 20), number % 100 << 20)
    if time.monotonic() - began > 8:
        print("reclaiming", flush=True)
'"""
LOST = """python3 -c '
import json, os, sys
os.chdir(sys.argv[1])
def read(name):
    return open(name).read() if os.path.exists(name) else ""
lost = 0
for thread, rounds in enumerate(json.load(open("/out/rounds"))):
    lost += sum(read(f"{thread}-{number}") != f"{number}\\n" * 2000 for number in range(1, rounds + 1))
    lost += int(read(f"mapped-{thread}").strip("\\0") or 0) < rounds
print(lost)'"""


def reset(lab: Lab, cluster: Cluster, name: str, threads: int, options: str = OPTIONS) -> None:
    node = cluster.nodes[0]
    cluster.mount(node, options)
    lab.require("commits each change" not in node.run("lunfs status /mydata"), f"{name}: sync reaches the mount")
    writer = node.start(f"exec python3 /host/guest/sync_and_reset.py /mydata/{name} {threads}")
    wait_until("each thread syncs", lambda: writer.output().count("running") == threads or writer.status is not None)
    if name == "restart":
        node.run(RESTARTS)
    elif name == "pressure":
        wait_until("memory is short", node.start(PRESSURE).output, 120)
    lab.require(writer.status is None, f"{name}: no sync has failed {writer.output().replace('running', '').strip()}")
    node.start("touch /run/reset")
    node.wait_off(120)
    node.boot()
    cluster.mount(node, options)
    synced = sum(json.loads((node.directory / "rounds").read_text()))
    lost = int(node.run(f"{LOST} /mydata/{name}"))
    lab.check(synced >= 3 * threads and lost == 0, f"{name}: {lost} files of {synced} synced rounds are lost")
    cluster.unmount(node)


def kill_during_sync(lab: Lab, node: Guest, name: str, process: str) -> None:
    node.run(f"echo data > /mydata/file; kill -STOP {DAEMON}")
    sync = node.start("exec sync")
    node.run("until pgrep --exact --runstates D,S sync; do sleep 0.01; done")
    node.run(f"daemon={DAEMON}; kill -KILL {process}; kill -CONT $daemon || true")
    lab.check(sync.wait(30).status == 0, f"a sync ends after the kill of {name}")
    node.run("ls /mydata")


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 1, "virtio")
    node = cluster.nodes[0]
    cluster.format()
    reset(lab, cluster, "one-thread", 1)
    for name in "threads", "restart", "pressure":
        reset(lab, cluster, name, 8)
    for option in "single", "services":
        reset(lab, cluster, option, 8, f"{OPTIONS},{option}")

    cluster.mount(node, OPTIONS)
    kill_during_sync(lab, node, "the daemon", DAEMON)
    if node.attempt("pgrep --exact lunfs-anchor").status == 0:
        kill_during_sync(lab, node, "the anchor's server", "$(pgrep --exact lunfs-anchor)")
    node.shut_down()
    cluster.check_volume()
