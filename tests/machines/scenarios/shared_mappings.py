"""Databases that need MAP_SHARED: SQLite in WAL mode from two nodes at once, and LMDB from one node at a time."""

import shutil

from launcher import Cluster, Failure, Job, Lab, host, wait_until

SQLITE = "python3 /host/sqlite.py {} /mydata/sqlite.db wal NORMAL"
SQLITE_COMMITS = 30
LMDB_TURNS = 6
LMDB_COMMITS = 50
STEPS = ["attributes", "pages", "removed", "created", "renamed", "listing", "bypassed", "written", "refilled",
         "locked_page"]


def commits(writer: Job) -> int:
    return writer.output().count("\n")


def sqlite(lab: Lab, cluster: Cluster) -> None:
    cluster.nodes[0].run(SQLITE.format("setup"))
    writers = [node.start(f"{SQLITE.format('write')} {node.number}") for node in cluster.nodes]
    try:
        wait_until(f"each node has made {SQLITE_COMMITS} commits",
                   lambda: any(job.ended.is_set() for job in writers) or min(map(commits, writers)) >= SQLITE_COMMITS,
                   300)
    finally:
        lab.note(f"SQLite: {[commits(job) for job in writers]} commits")
        for job in writers:
            job.kill()
    errors = "".join(job.wait(60).stderr for job in writers)
    lab.require(min(map(commits, writers)) >= SQLITE_COMMITS and "Traceback" not in errors,
                f"SQLite: both nodes commit without an error {errors}")
    acknowledged = [commits(job) for job in writers]
    for node in cluster.nodes:
        found = [int(line.split()[1]) for line in node.run(SQLITE.format("check")).splitlines()]
        # A writer can be killed between a commit and its line of output.
        lab.check(len(found) == 2 and all(0 <= count - acknowledged[index] <= 1 for index, count in enumerate(found)),
                  f"SQLite: {node.name} finds {found} intact commits, of {acknowledged} acknowledged")


def lmdb(lab: Lab, cluster: Cluster) -> None:
    for turn in range(LMDB_TURNS):
        node = cluster.nodes[turn % 2]
        found = int(node.run(f"/host/guest/lmdb-turn /mydata/lmdb {LMDB_COMMITS}"))
        lab.check(found == turn * LMDB_COMMITS, f"LMDB: {node.name} finds {found} intact commits in turn {turn}")


def protocol(lab: Lab, cluster: Cluster) -> None:
    """The scenarios of the suite `cache_protocol`, with a second mount in the first guest."""
    guest = cluster.nodes[0]
    guest.run(f"mkdir /peer; mount -t lunfs -o node=peer {cluster.device} /peer", 180)
    for step in STEPS:
        result = guest.attempt(f"python3 /host/steps.py {step} /mydata /peer", 120)
        lab.check(result.status == 0, f"protocol: {step} {result.stderr}")
    guest.run("umount /peer", 120)


def run(lab: Lab) -> None:
    shutil.copy(host.REPOSITORY / "tests/suites/workloads/programs/sqlite.py", lab.share)
    shutil.copy(host.REPOSITORY / "tests/suites/caching/cache_protocol/steps.py", lab.share)
    cluster = Cluster(lab, 2)
    lab.note(f"Linux {cluster.nodes[0].run('uname -r').strip()}")
    cluster.nodes[0].run(f"mkfs.lunfs -q -K -j 3 -J 8 {cluster.device}")
    for node in cluster.nodes:
        cluster.mount(node)
    for part in (sqlite, lmdb, protocol):
        try:
            part(lab, cluster)
        except Failure as failure:
            lab.check(False, str(failure))
    for node in cluster.nodes:
        node.shut_down()
    cluster.check_volume()
