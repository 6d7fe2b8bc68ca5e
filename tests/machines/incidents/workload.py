"""The programs of a site, and their clients outside it."""

from __future__ import annotations

import http.client
import socket
import sys
import time
from typing import NamedTuple

from machine import MOUNT, Machine
from shell import HERE, background, read

DATABASE, WEB = "192.0.2.81", "192.0.2.80"
# How long a small call may take without an incident. Clients wait as long for a reply.
SMALL_CALL_S = 2
JOB = f"{sys.executable} -BS {HERE}/job.py"


class Step(NamedTuple):
    time: float
    name: str
    outcome: str


def nginx(directory, port, log):
    """Writes a configuration, and returns the command."""
    kinds = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
    temporary = " ".join(f"{kind}_temp_path {directory};" for kind in kinds)
    server = f"server {{ listen {port}; root {MOUNT}/html; access_log {log}; }}"
    text = f"user root; daemon off; pid {directory}/nginx.pid; events {{}} http {{ {temporary} {server} }}"
    (directory / "nginx.conf").write_text(text)
    return f"nginx -e {directory}/nginx.errors -c {directory}/nginx.conf"


def fetch(ip, port, query="", timeout=0.5):
    connection = http.client.HTTPConnection(ip, port, timeout=timeout)
    try:
        connection.connect()
        connection.sock.settimeout(SMALL_CALL_S)
        connection.request("GET", f"/?{query}")
        return connection.getresponse().read() == b"page\n"
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()


class Program:
    """Started by hand, after each mount."""

    def __init__(self, machine: Machine, kind: str, command: str) -> None:
        self.machine, self.kind, self.command, self.log = machine, kind, command, machine.dir / f"{kind}.log"
        self.pid, self.boot, self.started = None, None, 0

    def __repr__(self):
        return f"{self.kind} on {self.machine}"

    def start(self) -> None:
        self.started, self.boot = time.time(), self.machine.init
        self.pid = self.machine.run(f"cd /; setsid {self.command} >>{self.log} 2>&1 & echo $!")[1]

    def stop(self) -> None:
        if self.is_running():
            self.machine.run(f"kill -KILL -- -{self.pid}; while kill -0 -- -{self.pid}; do sleep 0.05; done", 10)

    def is_running(self) -> bool:
        return self.machine.is_up and self.boot == self.machine.init and bool(self.machine.process(self.pid))

    def has_died(self) -> bool:
        return self.boot == self.machine.init and time.time() > self.started + 2 and not self.is_running()

    def works(self, since: float) -> bool:
        return self.is_running()


class Logger(Program):
    def __init__(self, machine):
        super().__init__(machine, "nginx", nginx(machine.dir, 8080, f"{MOUNT}/{machine}/access.log"))
        background(self.browse)

    def browse(self):
        while not time.sleep(0.3):
            fetch(self.machine.ip, 8080)

    def works(self, since):
        logs = f"tail -n 50 $M/$N/access.log | grep -qF '?{since} '"
        return fetch(self.machine.ip, 8080, since, 2) and self.machine.run(logs, 3)[0] == 0


class Job(Program):
    def __init__(self, machine: Machine, kind: str) -> None:
        super().__init__(machine, kind, f"{JOB} {kind}")
        self.checked = 0

    def steps(self, since: float = 0, last: int = 0) -> list[Step]:
        lines = (line.split(" ", 2) for line in read(self.log).split("\n")[:-1][-last:])
        return [Step(float(at), name, outcome) for at, name, outcome in lines if float(at) > since]

    def works(self, since):
        return self.is_running() and any(not step.outcome.startswith("error") for step in self.steps(since, last=1))

    def errors(self, since: float) -> list[str]:
        return [step.outcome for step in self.steps(since) if step.outcome.startswith("error")]

    def slowest_call(self, since: float) -> float:
        """The duration of its slowest call after `since`, which may be in flight."""
        lines = read(self.machine.dir / f"{self.kind}.calls").split("\n")
        calls = [[float(word) for word in line.split()] for line in lines if line]
        if calls and len(calls[-1]) == 1:
            calls[-1].append(time.time())
        return max([0, *(call[-1] - max(call[0], since) for call in calls)])

    def symptom(self):
        steps = self.steps(self.started, last=12)
        if not self.is_running():
            return None
        last_call = float(read(self.machine.dir / f"{self.kind}.calls").rpartition("\n")[2].rpartition(" ")[2] or 0)
        if time.time() - max([self.started, last_call, *(step.time for step in steps)]) > 15:
            return "has waited for 15 s"
        recent = [step for step in steps if step.time > time.time() - 6]
        is_lasting = recent and recent[-1].time - recent[0].time > 2 and all("error" in it.outcome for it in recent)
        return "gets errors" if is_lasting else None


def lost_steps(jobs: list[Job]) -> dict[Job, list[Step]]:
    """For the jobs of one machine, the successful steps since the last call whose results the volume lacks."""
    unchecked = {}
    for job in jobs:
        steps, job.checked = job.steps(job.checked), time.time()
        if done := [step for step in steps if not step.outcome.startswith("error")]:
            unchecked[job] = done
    if not unchecked:
        return {}
    first = min(steps[0].name for steps in unchecked.values())
    stored = set(jobs[0].machine.must(f"{JOB} list {first} {' '.join(job.kind for job in unchecked)}").split())
    return {job: [it for it in steps if f"{job.kind}/{it.name}" not in stored] for job, steps in unchecked.items()}


class Client:
    def __init__(self) -> None:
        self.served = [0.0]
        background(self.run)

    def longest_outage(self, since: float) -> float:
        times = [since, *(at for at in self.served if at > since), time.time()]
        return max(later - earlier for earlier, later in zip(times, times[1:]))


class WebClient(Client):
    def run(self):
        while not time.sleep(0.1):
            if fetch(WEB, 80):
                self.served.append(time.time())


class DatabaseClient(Client):
    """Commits numbers, and reads all of them after each new connection."""

    COMMAND = f"redis-server --dir {MOUNT}/redis --appendonly yes --appendfsync always --save '' --protected-mode no"

    def __init__(self):
        self.committed, self.missing = set(), set()
        super().__init__()

    def run(self):
        while not time.sleep(0.2):
            try:
                with socket.create_connection((DATABASE, 6379), 1) as server, server.makefile("rb") as replies:
                    server.settimeout(SMALL_CALL_S)
                    self.converse(server, replies)
            except (OSError, ValueError):
                pass

    def converse(self, server, replies):
        server.sendall(b"smembers numbers\r\n")
        count = int(replies.readline()[1:])
        self.missing |= self.committed - {int(replies.readline() and replies.readline()) for _ in range(count)}
        while not time.sleep(0.2):
            server.sendall(b"sadd numbers %d\r\n" % (number := time.time_ns()))
            if replies.readline() != b":1\r\n":
                return
            self.committed.add(number)
            self.served.append(time.time())
