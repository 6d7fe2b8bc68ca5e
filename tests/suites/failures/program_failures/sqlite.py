"""SQLite, as the workloads `sqlite-wal` and `sqlite-delete` (a rollback journal)."""

import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from records import Records, paced


def connect(records: Records, directory: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"file:{directory}/database?mode=rw", uri=True, timeout=5, isolation_level=None)


@contextmanager
def attempt(records: Records) -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        # A busy database is no reason for a restart.
        if str(error) != "database is locked":
            records.error(error)


def query(records: Records, database: sqlite3.Connection) -> None:
    wanted = records.acknowledged()
    [(found,)] = database.execute("SELECT count(*) FROM commits WHERE number <= ?", [wanted]).fetchall()
    records.compare(wanted, found)


def setup(records: Records, directory: Path) -> None:
    (directory / "database").touch()
    database = connect(records, directory)
    mode = records.workload.split("-")[1]
    assert database.execute(f"PRAGMA journal_mode={mode}").fetchall() == [(mode,)]
    database.execute("CREATE TABLE commits (number INTEGER PRIMARY KEY, payload)")
    database.close()


def write(records: Records, directory: Path) -> None:
    database = connect(records, directory)
    # With less, SQLite does not sync the deletion of a rollback journal, and a crash may undo the last commit.
    database.execute("PRAGMA synchronous=EXTRA")
    database.execute("PRAGMA wal_autocheckpoint=100")
    for step in paced(0.05):
        with attempt(records):
            number = records.acknowledged() + 1
            database.execute("INSERT OR REPLACE INTO commits VALUES (?, randomblob(300))", [number])
            records.acknowledge(number)
        if step % 10 == 0:
            with attempt(records):
                query(records, database)


def read(records: Records, directory: Path) -> None:
    database = connect(records, directory)
    for _ in paced(0.3, seconds=2):
        with attempt(records):
            query(records, database)
            records.progress()
    database.close()


def verify(records: Records, directory: Path) -> None:
    database = connect(records, directory)
    query(records, database)
    verdict = database.execute("PRAGMA integrity_check").fetchall()
    assert verdict == [("ok",)], verdict
