"""The programs of a site, and their clients outside it."""

import collections
import http.client
import socket
import sys
import time

from machine import HERE, MOUNT, background, read

Step = collections.namedtuple("Step", "time name outcome")
DATABASE, WEB = "192.0.2.81", "192.0.2.80"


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
        connection.request("GET", f"/?{query}")
        return connection.getresponse().read() == b"page\n"
    except (OSError, http.client.HTTPException):
        return False
    finally:
        connection.close()


class Program:
    """Started by hand, after each mount."""

    def __init__(self, machine, kind, command):
        self.machine, self.kind, self.command, self.log = machine, kind, command, machine.dir / f"{kind}.log"
        self.pid, self.boot, self.started = None, None, 0

    def __repr__(self):
        return f"{self.kind} on {self.machine}"

    def start(self):
        self.started, self.boot = time.time(), self.machine.init
        self.pid = self.machine.run(f"cd /; setsid {self.command} >>{self.log} 2>&1 & echo $!")[1]

    def stop(self):
        if self.is_running():
            self.machine.run(f"kill -KILL -- -{self.pid}; while kill -0 -- -{self.pid}; do sleep 0.05; done", 10)

    def is_running(self):
        return self.machine.is_up and self.boot == self.machine.init and bool(self.machine.process(self.pid))

    def works(self, since):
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
    def __init__(self, machine, kind):
        super().__init__(machine, kind, f"{sys.executable} -BS {HERE}/job.py {kind}")
        self.checked = 0

    def steps(self, since=0, last=0):
        lines = (line.split(" ", 2) for line in read(self.log).split("\n")[:-1][-last:])
        return [Step(float(at), name, outcome) for at, name, outcome in lines if float(at) > since]

    def works(self, since):
        return self.is_running() and any(not step.outcome.startswith("error") for step in self.steps(since, last=1))

    def symptom(self):
        steps = self.steps(self.started, last=12)
        if not self.is_running():
            return None
        if time.time() - max([self.started, *(step.time for step in steps)]) > 15:
            return "has waited for 15 s"
        recent = [step for step in steps if step.time > time.time() - 6]
        is_lasting = recent and recent[-1].time - recent[0].time > 2 and all("error" in it.outcome for it in recent)
        return "gets errors" if is_lasting else None

    def missing(self, steps):
        """Those of the steps whose result the volume lacks."""
        stored = set(self.machine.must(f"{self.command} list {steps[0].name}").split()) if steps else ()
        return [step for step in steps if step.name not in stored]


class Client:
    def __init__(self):
        self.served = [0]
        background(self.run)

    def longest_outage(self, since):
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
