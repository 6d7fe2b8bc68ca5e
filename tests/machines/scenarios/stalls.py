"""With reservations, a 5 s pause and a 40 s disk stall evict no node and break no open file."""

from launcher import Cluster, Lab

from ._open_files import OpenFiles


def run(lab: Lab) -> None:
    cluster = Cluster(lab, 2, "lio")
    cluster.format()
    for node in cluster.nodes:
        cluster.mount(node)
    files = OpenFiles(lab, cluster)
    node = cluster.nodes[-1]
    files.survive("a 5 s pause with the clock stopped", node.paused(), 5)
    files.survive("a 5 s pause with the clock running", node.paused(clock_runs=True), 5)
    files.survive("a 40 s disk stall", cluster.disk.stalled(node), 40)
    files.check_no_eviction()
    files.finish()
