"""An x86-64 node, and an arm64 node with its package and pages of 16 KiB, share a volume through a crash of each."""

from launcher import Guest, Hardware, Lab, concurrently, host, programs, wait_until

from ._arm64 import CROSS, TARGET, prepare
from ._packages import LINTERS, check_packages

# It appends to a shared log under a lock, counts in a shared mapping, and copies each synced record to the host.
WRITER = """python3 - <<'END'
import fcntl, mmap, os, uuid
log = os.open("/mydata/log", os.O_WRONLY | os.O_APPEND)
counter = mmap.mmap(os.open("/mydata/counter", os.O_RDWR), 0)
while True:
    record = uuid.uuid4().hex
    with open(f"/mydata/files/{record}", "w") as file:
        file.write(record * 999)
        file.flush()
        os.fsync(file.fileno())
    fcntl.flock(log, fcntl.LOCK_EX)
    # The number lies in the last quarter of a page of 16 KiB.
    number = int(counter[-16:]) + 1
    counter[-16:] = b"%16d" % number
    counter.flush()
    os.write(log, f"{number} {record}\\n".encode())
    os.fsync(log)
    fcntl.flock(log, fcntl.LOCK_UN)
    with open("/out/acknowledged", "a") as file:
        print(record, file=file)
END"""
INCOMPLETE_FILES = """python3 - <<'END'
records = [line.split()[1] for line in open("/mydata/log")]
print(*[record for record in records if open(f"/mydata/files/{record}").read() != record * 999], end="")
END"""


def acknowledged(node: Guest) -> list[str]:
    path = node.directory / "acknowledged"
    return path.read_text().split("\n")[:-1] if path.exists() else []


def mount(node: Guest) -> None:
    node.run("mount -t lunfs /dev/vdb /mydata", 300)


def wait_for_writes(node: Guest) -> None:
    count = len(acknowledged(node))
    wait_until(f"{node.name} writes", lambda: len(acknowledged(node)) > count + 50, 300)


def check_records(lab: Lab, nodes: list[Guest], reader: Guest, event: str) -> None:
    synced = {record for node in nodes for record in acknowledged(node)}
    lines = [line.split() for line in reader.run("cat /mydata/log").splitlines()]
    numbers = [int(number) for number, _ in lines]
    is_complete = synced <= {record for _, record in lines} and not reader.run(INCOMPLETE_FILES, 300)
    lab.check(is_complete, f"{reader.name} reads all {len(synced)} synced records and files {event}")
    lab.check(numbers == sorted(set(numbers)), "the shared mapping has given no number twice")


def run(lab: Lab) -> None:
    kernel = prepare("arm64-16k")
    host.install_packages(LINTERS)
    host.run(*CROSS, host.REPOSITORY / "packaging/build", "--target", TARGET, "--out", lab.share / "packages")
    check_packages(lab, lab.share / "packages")
    disk = lab.directory / "disk.img"
    host.run(programs.lunfs(), "mkfs", "-q", "-j", "2", "-J", "8", disk, "1G")
    arm, x86 = lab.arm64_guest("arm", 1, kernel, Hardware(disks=[disk])), lab.guest("x86", 2, Hardware(disks=[disk]))
    # The image has no database of packages.
    arm.on_boot.append(lambda node: node.run("dpkg --force-depends --install /host/packages/*_arm64.deb", 300))
    nodes = [arm, x86]
    concurrently(Guest.boot, nodes)
    concurrently(mount, nodes)
    arm.run("cd /mydata; mkdir files; touch log; printf %16384d 0 > counter; lunfs sync .")
    for node in nodes:
        node.start(WRITER)
    for victim, survivor in (arm, x86), (x86, arm):
        concurrently(wait_for_writes, nodes)
        check_records(lab, nodes, victim, "while both write")
        victim.power_off()
        evict = f"lunfs evict /mydata {victim.name} --confirm-dead"
        wait_until("the eviction succeeds", lambda: survivor.attempt(evict).status == 0, 120, 5)  # noqa: B023
        wait_for_writes(survivor)
        check_records(lab, nodes, survivor, f"after it has replayed the journal of {victim.name}")
        victim.boot()
        mount(victim)
        victim.start(WRITER)
    concurrently(wait_for_writes, nodes)
    for node in nodes:
        node.run("pkill python3; while pgrep python3; do sleep 1; done; umount /mydata")
    arm.run("fsck.lunfs -n -f /dev/vdb", 300)
    host.run("fsck.gfs2", "-n", disk)
    lab.note("fsck.lunfs on arm64 and fsck.gfs2 on x86-64 find the volume clean")
