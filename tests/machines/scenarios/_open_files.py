"""Each node of a cluster keeps a file open in its own directory and writes to it, while one node is disturbed."""

import time
from contextlib import AbstractContextManager

from launcher import Cluster, Job, Lab, wait_until

ROUNDS = 10


class OpenFiles:
    def __init__(self, lab: Lab, cluster: Cluster) -> None:
        self._lab, self._cluster = lab, cluster
        for node in cluster.nodes:
            node.run(f"mkdir /mydata/{node.name}")
        self._jobs = [node.start(f"/host/guest/open-file /mydata/{node.name}/file") for node in cluster.nodes]
        self._wait_for_progress()

    def survive(self, name: str, fault: AbstractContextManager[None], seconds: float) -> None:
        """Applies a fault to the last node."""
        self._lab.note(f"{name} begins")
        with fault:
            before = self._rounds()
            time.sleep(seconds)
            during = [count - before[index] for index, count in enumerate(self._rounds())]
        self._lab.require(during[-1] <= 2, f"{name} blocks the node's writer; rounds on each node: {during}")
        ended = time.monotonic()
        wait_until("the writer resumes", lambda: self._rounds()[-1] > before[-1] + 2, 120)
        self._lab.note(f"the writer has resumed after {time.monotonic() - ended:.1f} s")
        self.check_no_errors(name)

    def check_no_errors(self, name: str) -> None:
        self._wait_for_progress()
        errors = {line for job in self._jobs for line in job.output().split("\n")[:-1] if line != "ok"}
        self._lab.require(not errors, f"{name}: no error on an open file {sorted(errors) or ''}")

    def check_no_eviction(self) -> None:
        events = self._cluster.nodes[0].run("lunfs events /mydata")
        evictions = [line for line in events.splitlines() if "evict" in line]
        self._lab.check(events and not evictions, f"no node was evicted {evictions or ''}")

    def finish(self) -> None:
        """Reads each file on another node, unmounts, and checks the volume."""
        for job in self._jobs:
            job.kill()
            job.wait(60)
        nodes = self._cluster.nodes
        for index, count in enumerate(self._rounds()):
            content = nodes[index - 1].run(f"cat /mydata/{nodes[index].name}/file")
            expected = "".join(f"{number:07}\n" for number in range(count))
            self._lab.check(content.startswith(expected), f"a peer reads all {count} records of {nodes[index].name}")
        for node in nodes:
            node.shut_down()
        self._cluster.check_volume()

    def _rounds(self) -> list[int]:
        return [job.output().count("\n") for job in self._jobs]

    def _wait_for_progress(self) -> None:
        for job in self._jobs:
            wait_for_rounds(job, job.output().count("\n") + ROUNDS)


def wait_for_rounds(job: Job, count: int) -> None:
    wait_until("each writer makes progress", lambda: job.output().count("\n") >= count, 120)
