"""Commands in a guest: the launcher's side of guest/agent."""

import contextlib
import socket
import threading
from dataclasses import dataclass
from pathlib import Path

from .errors import Failure, PoweredOff, Timeout


@dataclass(frozen=True)
class Result:
    status: int
    stdout: str
    stderr: str


class Job:
    """A running shell command. Its output goes straight to files of the host, so a power-off loses none of it."""

    def __init__(self, agent: "Agent", path: Path, command: str) -> None:
        self.pid: int | None = None
        self.status: int | None = None
        self.ended = threading.Event()
        self._agent, self._path = agent, path
        self._title = f"{agent.name}: {command.strip()}"

    def output(self, suffix: str = ".out") -> str:
        """The standard output so far; with ".err", the standard error."""
        path = self._path.with_suffix(suffix)
        return path.read_text(errors="replace") if path.exists() else ""

    def wait(self, timeout: float) -> Result:
        """Returns the result, whatever the exit status. Kills the command if it takes longer than `timeout` seconds."""
        if not self.ended.wait(timeout):
            self.kill()
            raise Timeout(f"{self._title}: no result after {timeout:g} s\n{self._tail()}")
        if self.status is None:
            raise PoweredOff(f"{self._title}: the guest is off")
        return Result(self.status, self.output(), self.output(".err"))

    def succeed(self, timeout: float) -> str:
        """Returns the standard output of a command that must succeed."""
        result = self.wait(timeout)
        if result.status != 0:
            raise Failure(f"{self._title}: exit status {result.status}\n{self._tail()}")
        return result.stdout

    def kill(self) -> None:
        if self.pid and not self.ended.is_set():
            self._agent.start(f"kill -KILL -{self.pid}")

    def _tail(self) -> str:
        return self.output()[-2000:] + self.output(".err")[-2000:]


class Agent:
    """The connection to a guest for one boot."""

    def __init__(self, name: str, connection: socket.socket, directory: Path) -> None:
        self.name = name
        self.ready = False
        self._connection, self._directory = connection, directory
        self._jobs: dict[int, Job] = {}
        self._first = len(list(directory.glob("*.sh")))
        self._open = True
        self._lock = threading.Lock()
        threading.Thread(target=self._receive, daemon=True).start()

    def start(self, command: str) -> Job:
        with self._lock:
            number = self._first + len(self._jobs)
            path = self._directory / f"{number}.sh"
            path.write_text(command + "\n")
            job = self._jobs[number] = Job(self, path, command)
            if not self._open:
                job.ended.set()
            # If the guest has just gone, `_receive` ends the job.
            with contextlib.suppress(OSError):
                self._connection.sendall(b"%d\n" % number)
        return job

    def _receive(self) -> None:
        with contextlib.suppress(OSError), self._connection.makefile() as lines:
            for line in lines:
                kind, *values = line.split()
                if kind == "ready":
                    self.ready = True
                elif kind == "started":
                    self._jobs[int(values[0])].pid = int(values[1])
                elif kind == "exited":
                    job = self._jobs[int(values[0])]
                    job.status = int(values[1])
                    job.ended.set()
        with self._lock:
            self._open = False
            self._connection.close()
            for job in self._jobs.values():
                job.ended.set()
