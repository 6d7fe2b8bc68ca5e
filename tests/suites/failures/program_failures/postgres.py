"""PostgreSQL with default settings. Only the server uses the volume; its socket and its log are outside."""

import glob
import os
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from records import Records, paced

PROGRAMS = Path(max(glob.glob("/usr/lib/postgresql/*/bin/initdb"))).parent
AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
# A killed server leaves its shared memory behind, unless that is private.
PRIVATE_MEMORY = ["unshare", "--ipc", "--mount", "sh", "-ec", 'mount -t tmpfs none /dev/shm; exec "$@"', "sh"]
ERROR = re.compile(r"(ERROR|FATAL|PANIC):  (?!the database system is|connection to client lost)|Input/output error")
# Each row takes a page, so each commit extends the table, which PostgreSQL syncs only at a checkpoint.
TABLE = "CREATE TABLE commits (number int PRIMARY KEY, payload char(500) DEFAULT '') WITH (fillfactor = 10)"


def spawn(records: Records, *command: object, **options: Any) -> subprocess.Popen:
    env = {"PATH": f"{PROGRAMS}:{os.environ['PATH']}", "LC_ALL": "C", "PGUSER": "postgres"}
    env["PGHOST"] = str(records.folder / "socket")
    return subprocess.Popen(list(map(str, command)), env=env, cwd="/", text=True, **options)


def run(records: Records, *command: object) -> None:
    assert spawn(records, *command).wait() == 0, command


def server(records: Records, directory: Path, **options: Any) -> subprocess.Popen:
    command = ["postgres", "-D", directory, "-h", "", "-k", records.folder / "socket"]
    return spawn(records, *PRIVATE_MEMORY, *AS_POSTGRES, *command, **options)


class Session:
    """A connection, and so a new backend. The first error ends it."""

    def __init__(self, records: Records) -> None:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
        self.process = spawn(records, "psql", "-XAtq", "-v", "ON_ERROR_STOP=1", **pipes)

    def __enter__(self) -> "Session":
        return self

    def __exit__(self, *_: object) -> None:
        self.process.communicate()

    def execute(self, statement: str) -> str:
        """Returns the result, which has at most one line."""
        os.write(self.process.stdin.fileno(), f"{statement};\n\\echo done\n".encode())
        result = ""
        while (line := self.process.stdout.readline()) != "done\n":
            if not line:
                raise ConnectionError(statement)
            result = line
        return result


def query(records: Records) -> None:
    wanted = records.acknowledged()
    with Session(records) as session:
        # The expression keeps the index from answering for the table.
        found = session.execute(f"SELECT count(payload) FROM commits WHERE number + 0 <= {wanted}")
        records.compare(wanted, int(found))


def setup(records: Records, directory: Path) -> None:
    (records.folder / "socket").mkdir()
    for path in directory, records.folder / "socket":
        shutil.chown(path, "postgres", "postgres")
    run(records, *AS_POSTGRES, "initdb", "--no-sync", "--no-instructions", "--auth=trust", directory)
    single = spawn(records, *AS_POSTGRES, "postgres", "--single", "-D", directory, stdin=subprocess.PIPE)
    single.communicate(f"{TABLE}\nCREATE EXTENSION amcheck\n")
    assert single.returncode == 0


def serve(records: Records, directory: Path) -> None:
    process = server(records, directory, stderr=subprocess.PIPE)
    for line in process.stderr:
        if ERROR.search(line):
            records.error(line)
    raise OSError(f"the server has exited with {process.wait()}")


def write(records: Records, directory: Path) -> None:
    """A client. It reconnects after an error, which is the server's to report. The switch `idle` pauses it."""
    try:
        with Session(records) as session:
            for _ in paced(0.05, seconds=3):
                if records.switch("idle"):
                    (records.folder / "postgres.idle").touch()
                    continue
                number = records.acknowledged() + 1
                session.execute(f"INSERT INTO commits (number) VALUES ({number}) ON CONFLICT DO NOTHING")
                records.acknowledge(number)
                if number % 300 == 0:
                    session.execute("CHECKPOINT")
    except ConnectionError:
        time.sleep(0.2)


def read(records: Records, directory: Path) -> None:
    for _ in paced(0.5):
        try:
            query(records)
            records.progress()
        except ConnectionError:
            pass


def verify(records: Records, directory: Path) -> None:
    process = server(records, directory, stderr=sys.stdout)
    try:
        while spawn(records, "pg_isready", "-q").wait():
            assert process.poll() is None, "the server does not start"
            time.sleep(0.1)
        query(records)
        run(records, "pg_amcheck", "--heapallindexed", "--parent-check", "--table=commits", "postgres")
    finally:
        process.terminate()
    assert process.wait() == 0, "the server does not shut down cleanly"
