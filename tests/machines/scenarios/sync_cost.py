"""Compares open(2) and close(2) on an anchor with those on a mount of the type `fuse`, in alternating batches."""

from launcher import Lab

SET_UP = """
modprobe loop
for name in anchored plain; do
    mkdir /$name; mkfs.lunfs -q -j 1 -J 8 /var/tmp/$name 130M
    mount -t lunfs /var/tmp/$name /$name; echo data > /$name/file
    mount --bind /dev/null /dev/loop-control
done
"""
MEASURE = """python3 -c '
import os, statistics, time
def batch(path):
    began = time.perf_counter()
    for _ in range(50):
        os.close(os.open(path, os.O_RDONLY))
    return (time.perf_counter() - began) / 50 * 1e6
batches = [(batch("/anchored/file"), batch("/plain/file")) for _ in range(40)]
print(*map(statistics.median, zip(*batches)))'"""


def run(lab: Lab) -> None:
    node = lab.guest("node1", 1)
    node.boot()
    node.run(SET_UP, 300)
    kinds = node.run("findmnt -n -o FSTYPE /anchored; findmnt -n -o FSTYPE /plain").split()
    lab.require(kinds == ["fuseblk.lunfs", "fuse.lunfs"], f"the mounts have the types {kinds}")
    anchored, plain = map(float, node.run(MEASURE, 600).split())
    lab.note(f"open and close take {anchored:.0f} µs with an anchor, and {plain:.0f} µs without")
    node.shut_down()
