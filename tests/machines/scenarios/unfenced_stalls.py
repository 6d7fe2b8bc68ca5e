"""On virtio without fencing, a node resumes with its open files after a 20 s pause or a 40 s disk stall."""

from launcher import Cluster, Lab

from ._open_files import OpenFiles


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 2, "virtio")
    cluster.format()
    for node in cluster.nodes:
        cluster.mount(node)
    files = OpenFiles(lab, cluster)
    node = cluster.nodes[-1]
    files.survive("a 20 s pause with the clock stopped", node.paused(), 20)
    files.survive("a 20 s pause with the clock running", node.paused(clock_runs=True), 20)
    files.survive("a 40 s disk stall", cluster.disk.stalled(node), 40)
    files.finish()
