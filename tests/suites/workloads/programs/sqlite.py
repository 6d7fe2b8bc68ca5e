"""Commits to an SQLite database and says which; checks what is there.

sqlite.py setup DATABASE MODE SYNCHRONOUS
sqlite.py write DATABASE MODE SYNCHRONOUS WRITER   never ends; a line for each commit that was acknowledged
sqlite.py check DATABASE MODE SYNCHRONOUS          a line for each writer: its number, how many commits are there
"""
import hashlib
import sqlite3
import sys
import time

# Rows of this many commits are kept, so that pages are freed and used again.
KEPT = 60


def payload(writer, commit, row):
    seed = f"{writer}/{commit}/{row}".encode()
    size = int.from_bytes(hashlib.md5(seed).digest()[:2], "little") % 6000
    return (hashlib.sha256(seed).digest() * (size // 32 + 1))[:size]


def rows(commit):
    return 1 + commit % 7


what, path, mode, synchronous = sys.argv[1:5]
base = sqlite3.connect(path, timeout=100, isolation_level=None)
base.execute(f"PRAGMA synchronous={synchronous}")
base.execute("PRAGMA wal_autocheckpoint=100")
if what == "setup":
    base.execute("PRAGMA auto_vacuum=FULL")
# Only `wal` stays with the database; the others are each connection's own.
[now] = base.execute(f"PRAGMA journal_mode={mode}").fetchone()
assert now == mode, f"the journal mode is {now}, not {mode}"
# Half of the databases are read through a mapping.
base.execute(f"PRAGMA mmap_size={64 << 20 if mode in ('wal', 'persist') else 0}")

if what == "setup":
    base.execute("CREATE TABLE commits (writer, number, PRIMARY KEY (writer, number))")
    base.execute("CREATE TABLE data (writer, number, row, payload, PRIMARY KEY (writer, number, row))")
elif what == "write":
    writer = int(sys.argv[5])
    [last] = base.execute("SELECT coalesce(max(number), 0) FROM commits WHERE writer = ?", [writer]).fetchone()
    number = last
    while True:
        number += 1
        base.execute("BEGIN IMMEDIATE")
        locked = time.monotonic()
        base.execute("INSERT INTO commits VALUES (?, ?)", [writer, number])
        for row in range(rows(number)):
            base.execute("INSERT INTO data VALUES (?, ?, ?, ?)", [writer, number, row, payload(writer, number, row)])
        base.execute("DELETE FROM data WHERE writer = ? AND number <= ?", [writer, number - KEPT])
        base.execute("COMMIT")
        print(number, flush=True)
        # Who waits for the lock looks only now and then: leaves it free for a moment.
        time.sleep(max(0.002, (time.monotonic() - locked) / 10))
else:
    verdict = base.execute("PRAGMA integrity_check").fetchall()
    assert verdict == [("ok",)], verdict
    for writer, count, last in base.execute("SELECT writer, count(*), max(number) FROM commits GROUP BY writer").fetchall():
        assert count == last, f"writer {writer}: {count} commits, and the last is number {last}"
        found = base.execute("SELECT number, row, payload FROM data WHERE writer = ? ORDER BY number, row", [writer])
        found = found.fetchall()
        wanted = [(number, row) for number in range(max(1, last - KEPT + 1), last + 1) for row in range(rows(number))]
        assert [(number, row) for number, row, _ in found] == wanted, f"writer {writer}: rows are missing, or too many"
        for number, row, data in found:
            assert data == payload(writer, number, row), f"writer {writer}, commit {number}, row {row} is changed"
        print(writer, last)
