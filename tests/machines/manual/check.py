"""Runs each ```console block of README.md and docs/ on simulated machines, and compares its output with the page.

Numbers, times, UUIDs and white space may differ. To add an example, write its commands into a page, each behind a
prompt such as `node1# `. Show it from a function in situations.py, and run this with --rewrite.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import nodes
import pages
from session import Session
from situations import SITUATIONS

# A situation mostly waits for evictions. More of them at once could starve the heartbeats on two CPUs.
CONCURRENT_SITUATIONS = 3


def main() -> int:
    known = {situation.__name__: situation for situation in SITUATIONS}
    parser = argparse.ArgumentParser("tests/machines/manual/run", description=__doc__)
    parser.add_argument("--rewrite", action="store_true", help="put the real output into the pages where it differs")
    parser.add_argument("names", nargs="*", metavar="SITUATION", help=f"any of {', '.join(known)}; by default all")
    parser.epilog = "LUNFS_BIN names the program; the default is target/quick/lunfs. Needs root."
    arguments = parser.parse_args()
    if unknown := set(arguments.names) - set(known):
        parser.error(f"no such situation: {', '.join(unknown)}")
    lunfs = Path(os.environ.get("LUNFS_BIN", pages.ROOT / "target/quick/lunfs")).resolve(strict=True)

    examples = pages.all_examples()
    nodes.on_host("mountpoint -q /sys/fs/fuse/connections || mount -t fusectl none /sys/fs/fuse/connections")

    def run_situation(name: str) -> None:
        start = time.monotonic()
        with nodes.booted(3, lunfs) as machines:
            known[name](Session(machines, examples))
        print(f"{name}: {time.monotonic() - start:.1f} s", flush=True)

    with ThreadPoolExecutor(CONCURRENT_SITUATIONS) as pool:
        for future in [pool.submit(run_situation, name) for name in arguments.names or known]:
            future.result()

    problems = []
    different = [example for example in examples if example.differs]
    if arguments.rewrite:
        pages.rewrite(different)
    else:
        problems += [f"{example.section}: the output differs; see --rewrite" for example in different]
    if not arguments.names:
        problems += [f"{example.section}: no situation shows a block" for example in examples if not example.has_run]
    for problem in problems:
        print(problem)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
