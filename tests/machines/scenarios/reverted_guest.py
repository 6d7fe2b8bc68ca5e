"""A guest is resumed from a saved state, reverted and cloned with its memory. No synced file is lost."""

from launcher import Cluster, Guest, Lab, wait_until

from ._memory_guest import NAME, MemoryGuest, build_initramfs

# As in guest/memory-init.
WRITER = """until [ -e /mydata/end ]; do
  name=$(cat /proc/sys/kernel/random/uuid)
  yes $name | dd of=/mydata/files/$name bs=16k count=1 iflag=fullblock conv=fsync status=none
  echo $name; sleep 0.2
done"""
# The files that a guest syncs after its snapshot. That takes several heartbeats, and longer than the RTC's resolution.
LATER_FILES = 25


def wrong_files(lab: Lab, node: Guest, names: list[str]) -> list[str]:
    (lab.share / "names").write_text("".join(f"{name}\n" for name in names))
    compare = "yes $name | head -c 16384 | cmp -s - /mydata/files/$name || echo $name"
    return node.run(f"while read -r name; do {compare}; done < /host/names", 600).split()


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 1)
    (peer,) = cluster.nodes
    peer.run(f"mkfs.lunfs -q -K -j 3 -J 8 {cluster.device}")
    cluster.mount(peer)
    peer.run("mkdir /mydata/files")
    writer = peer.start(WRITER)
    files, state = (build_initramfs(lab), cluster.image), lab.directory / "state"
    booted = MemoryGuest(lab, "booted", files)
    booted.await_files(5)

    booted.save(state)
    booted.qemu.kill()
    wait_until("the peer has noticed", lambda: "HEALTHY" not in peer.attempt("lunfs status /mydata").stdout)
    resumed = MemoryGuest(lab, "resumed", files, state)
    resumed.await_files(5)
    lab.note(f"{NAME} writes again after it was saved and resumed")

    resumed.save(state)
    resumed.qemu.execute("cont")
    resumed.await_files(LATER_FILES)
    resumed.qemu.kill()
    reverted = MemoryGuest(lab, "reverted", files, state)
    reverted.await_files(5)
    lab.check("gone back in time" in reverted.console(), "the reverted node says what has happened, and writes again")

    reverted.save(state)
    reverted.qemu.execute("cont")
    reverted.await_files(LATER_FILES)
    clone = MemoryGuest(lab, "clone", files, state, port=3)
    wait_until("the clone is refused", lambda: "is a clone of the running node" in clone.console(), 180)
    reverted.await_files(5)
    lab.check("gone back in time" in clone.console(), "the clone stops, and its original continues")
    clone.qemu.kill()

    peer.run("touch /mydata/end")
    names = writer.succeed(120).split()
    lab.note(f"no call has failed on the peer, which has synced {len(names)} files")
    wait_until(f"{NAME} has unmounted", lambda: reverted.qemu.process.poll() is not None, 120)
    names += [name for guest in (booted, resumed, reverted, clone) for name in guest.synced()]
    # The new mount has nothing cached.
    cluster.unmount(peer)
    cluster.mount(peer)
    wrong = wrong_files(lab, peer, names)
    lab.check(not wrong, f"{len(wrong)} of {len(names)} synced files are lost or wrong")
    peer.shut_down()
    cluster.check_volume()
