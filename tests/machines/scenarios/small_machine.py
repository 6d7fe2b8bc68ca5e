"""A node with 1 GiB and no swap walks 500,000 files beside a program of 300 MiB, and nothing is killed."""

import os

from launcher import Hardware, Lab, host, programs, wait_until

FILES, PER_DIRECTORY = 500_000, 500
PROGRAM = """
import itertools, sqlite3, time
memory = b"x" * (300 << 20)
database = sqlite3.connect("/mydata/database", isolation_level=None)
database.execute("create table rows(number)")
for number in itertools.count():
    began = time.monotonic()
    database.execute("insert into rows values(?)", (number,))
    print(time.monotonic() - began, flush=True)
    time.sleep(1)
"""


def run(lab: Lab) -> None:
    image, tree = lab.directory / "disk.img", lab.directory / "tree"
    tree.mkdir()
    host.run(programs.lunfs(), "mkfs", "-q", image, "4G")
    host.run(programs.lunfs(), "mount", image, tree, "-o", "single")
    try:
        for directory in (tree / str(number) for number in range(FILES // PER_DIRECTORY)):
            directory.mkdir()
            for number in range(PER_DIRECTORY):
                os.mknod(directory / f"file-{number}")
    finally:
        host.run(programs.lunfs(), "umount", tree)

    node = lab.guest("node1", 1, Hardware(disks=[image], memory_mib=1024))
    node.boot()
    node.run("mount -t lunfs /dev/vdb /mydata", 180)
    daemon = node.run("pgrep --oldest lunfs").strip()
    program = node.start(f"exec python3 -c '{PROGRAM}'")
    wait_until("the program commits", program.output)
    found = int(node.run("find /mydata -name 'file-*' -size 0 | wc -l", 3600))
    lab.check(found == FILES, f"the walk finds {found:,} files")
    commits = list(map(float, program.output().split()))
    lab.check(program.status is None, f"the program runs on: {len(commits)} commits, the slowest {max(commits):.1f} s")
    lab.check(node.run("grep oom_kill /proc/vmstat") == "oom_kill 0\n", "the kernel has killed no process")
    peak_kib = int(node.run(f"grep VmHWM /proc/{daemon}/status").split()[1])
    lab.note(f"the first daemon still runs, and took at most {peak_kib >> 10} MiB")
