"""A guest's watchdog cannot stop a write that waits in its host. Status and doctor must say so beforehand."""

import signal
import subprocess

from launcher import Cluster, Hardware, Lab, wait_until

from ._late_write import is_intact, keep_writing, mount_with, overwrite


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 1, "virtio", watchdog=True)
    # Stands in for a storage connection of node2's host, such as Ceph or NFS.
    socket, image = lab.directory / "nbd", f"driver=file,locking=off,filename={cluster.image}"
    path = subprocess.Popen(["qemu-nbd", "--persistent", f"--socket={socket}", "--cache=unsafe", "--image-opts", image])
    lab.callback(path.kill)
    wait_until("the server listens", socket.exists)
    drive = f"if=none,id=disk0,format=raw,cache=none,file=nbd:unix:{socket}"
    disk = ["-drive", drive, "-device", "virtio-blk-pci,drive=disk0,share-rw=on"]
    one, two = cluster.nodes[0], lab.guest("node2", 2, Hardware(watchdog=True, qemu_arguments=disk))
    two.boot()
    two.monitor("set-action", reboot="reset")
    cluster.nodes.append(two)
    mount_with(cluster, "watchdog=/dev/watchdog0")
    for node in cluster.nodes:
        headline = node.run("lunfs status /mydata").splitlines()[0]
        lab.check("fencing is unsafe" in headline, f"{node.name} says: {headline}")
        lab.check("unsafe" in node.run("lunfs doctor /mydata || true"), f"doctor on {node.name} warns too")
    keep_writing(two)
    path.send_signal(signal.SIGSTOP)
    overwrite(one)
    path.send_signal(signal.SIGCONT)
    lab.note(f"node1's data is intact after the stall: {is_intact(one)}")
