"""A hypervisor reports a saved guest as off. The fence agent must not start it, which would resume its writes."""

from launcher import Cluster, Lab, wait_until

from ._late_write import is_intact, keep_writing, mount_with, overwrite
from .fence_agent import Controller, write_configuration


class Hypervisor(Controller):
    saved = ""

    def is_on(self, name: str) -> bool:
        return name != self.saved or (name, "On") in self.resets


def run(lab: Lab) -> None:
    hypervisor = Hypervisor(lab)
    write_configuration(lab, *lab.serve(hypervisor))
    cluster = Cluster(lab, 2, "virtio")
    one, two = cluster.nodes
    hypervisor.guests = {node.name: node for node in cluster.nodes}
    for node in cluster.nodes:
        node.run("install -m 600 /host/agent.toml /root")
    mount_with(cluster, "agent=/root/agent.toml")
    keep_writing(two)
    two.pause()
    hypervisor.saved = two.name
    overwrite(one)
    wait_until("node1 has decided", lambda: bool(hypervisor.resets) or "stays off" in one.log(), 120, 1)
    lab.check(is_intact(one), "node1 keeps the data that it has synced after the takeover")
    lab.check(not hypervisor.resets, f"the hypervisor has received no command: {hypervisor.resets}")
