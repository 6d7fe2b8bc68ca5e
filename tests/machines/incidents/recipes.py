"""Runs the recipes of docs/manual/recipes.md as they are written."""

import re
import socket
import struct

from machine import MOUNT
from shell import HERE, within

GETFH, LOOKUP, PUTFH, PUTROOTFH, READ = 10, 15, 22, 24, 25


def block(containing):
    blocks = re.findall(r"```\w+\n(.*?)```", (HERE / "../../../docs/manual/recipes.md").read_text(), re.S)
    return next(text for text in blocks if containing in text).replace("/mydata", MOUNT)


def words(*numbers):
    return struct.pack(f">{len(numbers)}I", *numbers)


def opaque(data):
    return words(len(data)) + data + bytes(-len(data) % 4)


def compound(operations, skip):
    """An NFSv4.0 call. Returns the opaque value `skip` bytes into the last result, or None after an error."""
    call = words(1, 0, 2, 100003, 4, 1, 1) + opaque(bytes(20)) + words(0, 0, 0, 0, len(operations))
    call += b"".join(operations)
    try:
        with socket.create_connection(("192.0.2.80", 2049), 1) as server, server.makefile("rb") as stream:
            server.sendall(words(len(call) | 1 << 31) + call)
            reply = stream.read(int.from_bytes(stream.read(4), "big") & 0x7FFFFFFF)
    except OSError:
        return None
    rest = reply[36 + 8 * len(operations) + skip :]
    return rest[4 : 4 + int.from_bytes(rest[:4], "big")] if reply[24:28] == bytes(4) else None


def through_failures(site, service, works_on):
    first, second = site.machines[:2]
    assert within(120, lambda: works_on(first)), "at the start"
    for machine in second, first:
        first.must(f"lunfs service move $M {service} {machine}")
        assert within(120, lambda machine=machine: works_on(machine)), f"after a move to {machine}"
    first.must(f"kill -KILL {(old := first.daemon())}")
    assert within(120, lambda: first.daemon() not in (old, None) and works_on(first)), "after a daemon crash"
    first.power_off()
    assert within(120, lambda: works_on(second)), "after a power loss"
    second.must(f"lunfs service rm $M {service}")
    site.machines.remove(first)
    return True


def nfs(site):
    first = site.machines[0]
    (first.dir / "ganesha.conf").write_text(block("EXPORT {"))
    for machine in site.machines:
        machine.must("mount -t tmpfs state /var/lib")
        # Ganesha reads the UUID from the mount's anchor, whose node devtmpfs would have created.
        major, minor = machine.device_number().split(":")
        machine.must(f"[ $(stat -c %Hr:%Lr /dev/sdb) = {major}:{minor} ] || mknod /dev/loop{minor} b {major} {minor}")
    first.must("mkdir $M/nfs && cp $D/ganesha.conf $M/nfs")
    first.must(f"set -e; {block('ganesha.nfsd')}echo text >$M/export/file; lunfs sync $M")
    path = [words(LOOKUP) + opaque(name) for name in (b"export", b"file")]
    assert (handle := within(60, lambda: compound([words(PUTROOTFH), *path, words(GETFH)], 0))), "no export"
    read = [words(PUTFH) + opaque(handle), words(READ, 0, 0, 0, 0, 0, 0, 100)]
    return through_failures(site, "nfs", lambda it: it.runs("ganesha.nfsd") and compound(read, 4) == b"text\n")


def container(site):
    root = site.work / "root"
    site.machines[0].must(f"mkdir -p {root}/bin $M/app && cp $(command -v busybox) {root}/bin/sleep")
    for machine in site.machines:
        machine.must("for dir in /var/lib /var/cache /dev/shm; do mount -t tmpfs state $dir; done")
        machine.must("mount -t cgroup2 none /sys/fs/cgroup && mount -o remount,bind,ro /sys/fs/cgroup")
    # These machines have neither systemd nor a registry.
    engine = "podman --storage-driver vfs --cgroup-manager cgroupfs --events-backend none"
    site.machines[0].must(f"ln {root}/bin/sleep {root}/bin/ash")
    image = f"--cgroups disabled --ulimit host --rootfs {root} /bin/ash -c 'trap exit TERM; sleep 9999 & wait'"
    site.machines[0].must(block("podman").replace("podman", engine).replace("IMAGE", image))
    return through_failures(site, "app", lambda owner: [it for it in site.machines if it.runs("ash")] == [owner])


RECIPES = {"nfs": nfs, "container": container}
