"""Shows whether a node that counts as fenced can still overwrite a survivor's data."""

from launcher import Cluster, Guest, wait_until

WRITER = """python3 -c '
import os
file = os.open("/mydata/file", os.O_WRONLY | os.O_DIRECT)
while os.pwrite(file, b"old " * 1024, 0):
    open("/tmp/writing", "w").close()
'"""


def mount_with(cluster: Cluster, method: str) -> None:
    cluster.format()
    for node in cluster.nodes:
        cluster.mount(node)
    for node in cluster.nodes:
        node.run(f"lunfs fence set /mydata {method}", 300)
    wait_until("status is healthy", lambda: "HEALTHY" in cluster.nodes[0].run("lunfs status /mydata"), 300, 2)


def keep_writing(node: Guest) -> None:
    node.run("head -c 8192 /dev/zero > /mydata/file; sync /mydata/file /mydata")
    node.start(WRITER)
    wait_until("the node writes", lambda: node.attempt("test -e /tmp/writing").status == 0, 120, 1)


def overwrite(survivor: Guest) -> None:
    survivor.run("printf 'new ' | dd of=/mydata/file conv=notrunc,fsync status=none", 300)


def is_intact(survivor: Guest) -> bool:
    """Reads through a new daemon, which has nothing cached."""
    survivor.run("lunfs restart /mydata", 180)
    return survivor.run("head -c 3 /mydata/file") == "new"
