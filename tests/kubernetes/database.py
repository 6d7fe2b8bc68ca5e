"""PostgreSQL as a Deployment on a ReadWriteOnce claim, and a client outside the cluster."""

import subprocess
import threading
from itertools import groupby
from pathlib import Path
from typing import Any

import kube
from kube import SHARE, until

NOBODY = 65534
# The image has only busybox.
HOST_PATHS = ("/usr", "/lib", "/lib64", "/etc/passwd")


class Database:
    """Each pod has its own socket, and the client commits to every server that it finds."""

    def __init__(self, claim: str):
        self.name, self.sockets = claim, SHARE / f"{claim}.sockets"
        self.programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
        self.commits: list[tuple[int, str]] = []
        self.stopped, self.client = threading.Event(), threading.Thread(target=self.commit, daemon=True)
        self.sockets.mkdir(exist_ok=True)
        self.sockets.chmod(0o777)
        script = f"""[ -d /data/pg ] || {self.programs}/initdb -U test --wal-segsize=1 /data/pg
            mkdir -p /sockets/$HOSTNAME
            exec {self.programs}/postgres -D /data/pg -h '' -k /sockets/$HOSTNAME"""
        paths = {path: path for path in HOST_PATHS} | {"/sockets": str(self.sockets)}
        volumes: list[Any] = [{"name": Path(path).name, "hostPath": {"path": host}} for path, host in paths.items()]
        mounts = [{"name": Path(path).name, "mountPath": path} for path in (*paths, "/data")]
        container = {"name": "main", "image": kube.BUSYBOX, "command": ["sh", "-ec", script], "volumeMounts": mounts}
        pod = {
            "securityContext": {"runAsUser": NOBODY, "fsGroup": NOBODY},
            "containers": [container],
            "volumes": [*volumes, {"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        }
        labels = {"app": claim}
        template = {"metadata": {"labels": labels}, "spec": pod}
        kube.create("Deployment", claim, {"selector": {"matchLabels": labels}, "template": template})
        self.query("create table if not exists rows (number int)")

    def ask(self, server: Path, statement: str) -> str:
        command = [str(self.programs / "psql"), "-XAt", "-h", str(server), "-c", statement, "postgres", "test"]
        done = subprocess.run(command, capture_output=True, text=True)
        return "" if done.returncode else done.stdout

    def query(self, statement: str) -> str:
        return until(f"{self.name} answers", lambda: "".join(self.ask(it, statement) for it in self.sockets.iterdir()))

    def commit(self) -> None:
        number = 0
        while not self.stopped.wait(0.1):
            for server in self.sockets.iterdir():
                number += 1
                if self.ask(server, f"insert into rows values ({number})"):
                    self.commits.append((number, server.name))

    def await_commits(self) -> str:
        """Returns the node of the server."""
        before = len(self.commits)
        until("the client commits", lambda: len(self.commits) > before + 5)
        return str(kube.get("pod", self.commits[-1][1])["spec"]["nodeName"])

    def await_node(self, node: str) -> None:
        until(f"the server runs on {node}", lambda: self.await_commits() == node)

    def rows(self) -> set[int]:
        return set(map(int, self.query("select number from rows").split()))

    def finish(self, moves: int) -> str:
        self.await_commits()
        self.stopped.set()
        self.client.join()
        servers = [server for _, server in self.commits]
        assert len(list(groupby(servers))) == moves + 1, "two servers have run at once"
        assert self.rows() >= {number for number, _ in self.commits}, "commits are lost"
        return f"all {len(servers)} commits to {len(set(servers))} servers kept"
