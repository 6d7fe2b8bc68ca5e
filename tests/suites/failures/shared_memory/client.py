"""A program of the suite shared_memory: client.py FUNCTION DIR RECORDS INDEX SEED

It exits at its first error. RECORDS is outside the volume, and the size of INDEX.done there counts its transactions.
"""

import os
import random
import sqlite3
import sys
import time
from pathlib import Path

FUNCTION, DIR, RECORDS, INDEX = sys.argv[1], sys.argv[2], Path(sys.argv[3]), int(sys.argv[4])
ACCOUNTS = 2000
random.seed(int(sys.argv[5]))


def connect(synchronous="full"):
    database = sqlite3.connect(f"file:{DIR}/db?mode=rw", uri=True, timeout=20, isolation_level=None)
    database.execute(f"pragma synchronous={synchronous}")
    database.execute("pragma wal_autocheckpoint=50")
    return database


def count(name):
    path = RECORDS / name
    return path.stat().st_size if path.exists() else 0


def record(name, number):
    descriptor = os.open(RECORDS / name, os.O_WRONLY | os.O_CREAT)
    os.ftruncate(descriptor, number)
    os.close(descriptor)


def done():
    record(f"{INDEX}.done", count(f"{INDEX}.done") + 1)
    time.sleep(random.uniform(0, 0.2))


def expect(what, found, wanted):
    if found != wanted:
        with open(RECORDS / "violations", "a") as file:
            print(f"{FUNCTION}: {what} is {found!r} instead of {wanted!r}", file=file)
        sys.exit(1)


def check(database, is_thorough=False):
    """The total never changes, and each synced commit that precedes the query is there."""
    synced = {int(path.stem): count(path.name) for path in RECORDS.glob("*.synced")}
    database.execute("begin")
    expect("the total", database.execute("select sum(balance) from accounts").fetchone()[0], 100 * ACCOUNTS)
    for client, last in synced.items():
        query = "select count(*) from commits where client = ? and number <= ?"
        expect(f"the count of client {client}", database.execute(query, [client, last]).fetchone()[0], last)
    if is_thorough:
        verdict = database.execute("pragma integrity_check").fetchall()
        # This pragma reports a failed read as corruption. The next query raises the error.
        database.execute("commit")
        database.execute("select count(*) from commits").fetchall()
        expect("the verdict", verdict, [("ok",)])
    else:
        database.execute("commit")


def transfer(database, is_synced):
    number = count(f"{INDEX}.synced") + 1
    database.execute("begin immediate")
    for amount in 7, -3, -4:
        database.execute("update accounts set balance = balance + ? where id = ?", [amount, random.randrange(ACCOUNTS)])
    if is_synced:
        database.execute("insert or replace into commits values (?, ?)", [INDEX, number])
    database.execute("commit")
    if is_synced:
        record(f"{INDEX}.synced", number)


def create():
    Path(DIR, "db").touch()
    database = connect()
    database.execute("pragma journal_mode=wal")
    database.execute("begin")
    database.execute("create table accounts(id integer primary key, balance, padding)")
    database.executemany("insert into accounts values (?, 100, randomblob(60))", [[it] for it in range(ACCOUNTS)])
    database.execute("create table commits(client, number, primary key (client, number)) without rowid")
    database.execute("commit")
    database.close()


def write_synced():
    database = connect()
    while True:
        transfer(database, True)
        done()


def write_unsynced():
    database = connect("normal")
    while True:
        transfer(database, False)
        done()


def write_per_request():
    while True:
        database = connect()
        transfer(database, True)
        database.close()
        done()


def read():
    database = connect()
    while True:
        check(database, is_thorough=random.random() < 0.1)
        done()


def checkpoint():
    database = connect()
    while True:
        mode = random.choice(["passive", "passive", "full", "restart", "truncate"])
        database.execute(f"pragma wal_checkpoint({mode})").fetchall()
        # A checkpoint reports a failed lock as "busy", so only a query notices that the lock is lost.
        check(database)
        done()
        time.sleep(0.2)


def verify():
    check(connect(), is_thorough=True)


try:
    globals()[FUNCTION]()
except sqlite3.Error as error:
    sys.exit(f"{INDEX} {FUNCTION}: {error}")
