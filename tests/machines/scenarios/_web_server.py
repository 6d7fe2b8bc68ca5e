"""Five nodes keep Apache on a floating address while they are stopped one by one."""

import itertools
import socket
from collections.abc import Callable

from launcher import Cluster, Guest, IscsiDisk, Lab, wait_until

from ._timeline import Timeline

ADDRESS = "10.77.0.50"
PAGE = "/mydata/html/index.html"


class AddressWatch:
    """Records which guests send from the floating address, in order."""

    def __init__(self) -> None:
        self.owners: list[str] = []
        self.on_move: Callable[[], None] = lambda: None

    def __call__(self, sender: int, frame: bytes) -> None:
        # The source address of IPv4, or the sender address of ARP.
        source = {b"\x08\x00": frame[26:30], b"\x08\x06": frame[28:32]}.get(frame[12:14])
        if source == socket.inet_aton(ADDRESS) and self.owners[-1:] != [f"node{sender}"]:
            self.owners.append(f"node{sender}")
            self.on_move()


class Client:
    def __init__(self, guest: Guest) -> None:
        self._job = guest.start(f"/host/guest/web-client {ADDRESS}")

    def replies(self) -> list[tuple[float, str]]:
        return [(float(line.split()[0]), line.split()[1]) for line in self._job.output().split("\n")[:-1]]

    def wait_for(self, node: Guest) -> None:
        wait_until(f"{node.name} serves", lambda: [name for _, name in self.replies()[-10:]] == [node.name] * 10, 120)

    def outage(self, step: Callable[[], object], successor: Guest, timeline: Timeline) -> float:
        """The longest time between two replies, from before `step` until `successor` serves."""
        first = len(self.replies()) - 1

        def take_over() -> None:
            step()
            wait_until(f"{successor.name} replies", lambda: self.replies()[-1][1] == successor.name, 120, 0.1)
            timeline.mark("first reply")

        timeline.record(take_over)
        self.wait_for(successor)
        return max(after[0] - before[0] for before, after in itertools.pairwise(self.replies()[first:]))


def acknowledged(node: Guest) -> list[str]:
    path = node.directory / "acknowledged"
    return path.read_text().splitlines() if path.exists() else []


def check_records(lab: Lab, cluster: Cluster, page: str, owners: list[str]) -> None:
    records = page.splitlines()[1:]
    synced = [record for node in cluster.nodes for record in acknowledged(node)]
    lost = sorted(set(synced) - set(records))
    lab.check(synced and not lost, f"all {len(synced)} fsynced records are on the volume; lost: {lost}")
    writers = [instance[0] for instance, _ in itertools.groupby(record.split()[:2] for record in records)]
    lab.check(writers == owners, f"one instance of the service wrote at a time: {' '.join(writers)}")


def run(lab: Lab, options: str) -> None:
    watch = AddressWatch()
    lab.switch.observers.append(watch)
    cluster = Cluster(lab, 5, "lio", partition=True)
    assert isinstance(cluster.disk, IscsiDisk)
    one, two, three, four, five = cluster.nodes
    cluster.format()
    for node in cluster.nodes:
        cluster.mount(node, options)
        # As a line in /etc/fstab does.
        node.on_boot.append(lambda booted: cluster.mount(booted, options))
    one.run(f"mkdir /mydata/html; echo '<h1>lunfs</h1>' > {PAGE}; sync {PAGE} /mydata/html /mydata")
    priorities = ",".join(node.name for node in cluster.nodes)
    one.run(f"lunfs service add /mydata web --nodes {priorities} --address {ADDRESS}/24 -- /host/guest/web-service")
    client = Client(cluster.disk.target)
    client.wait_for(one)
    lab.note(f"node1 serves, mounted with {options}")

    steps = (
        ("node1 is powered off", one.power_off, two),
        ("node2 is shut down", two.shut_down, three),
        ("node3 is powered off", three.power_off, four),
        ("node4 is powered off", four.power_off, five),
        ("node1 boots", one.boot, one),
    )
    timeline = Timeline(lab, cluster.nodes)
    watch.on_move = lambda: timeline.mark("address announced")
    for event, step, successor in steps:
        lab.note(event)
        lab.note(f"{successor.name} serves; time without service: {client.outage(step, successor, timeline):.1f} s")

    five.shut_down()
    one.run("lunfs service disable /mydata web; while pgrep apache2; do sleep 1; done")
    page = one.run(f"cat {PAGE}")
    one.shut_down()
    owners = [one.name, *(successor.name for _, _, successor in steps)]
    lab.check(watch.owners == owners, f"one node had the address at a time: {' '.join(watch.owners)}")
    check_records(lab, cluster, page, owners)
    ends = [line for node in cluster.nodes for line in node.log().splitlines()
            if "it was killed" in line or "service failed" in line]
    lab.check(not ends, f"no running node lost the service {ends or ''}")
    cluster.check_volume()
