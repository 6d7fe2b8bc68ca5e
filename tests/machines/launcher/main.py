"""Runs scenarios on Debian guests under QEMU. Not part of CI; see docs/internals/testing.md.

The first run needs root: it installs missing Debian packages and builds a guest image.

environment:
  LUNFS_BIN       the binary under test; default: a release build of this tree
  LUNFS_VM_CACHE  guest images and kernels; default: ~/.cache/lunfs-vm
  LUNFS_SCRATCH   disks and logs; those of a failed scenario are kept
"""

import argparse
import importlib
import shutil
import sys
import traceback
from pathlib import Path
from types import ModuleType

from . import host, image, programs
from .errors import Failure, Skipped
from .kernel import SUITES, Kernel, kernel
from .lab import Lab

SCENARIOS = host.REPOSITORY / "tests/machines/scenarios"


def load(name: str) -> ModuleType:
    """A scenario is a module with a docstring and a function `run(lab)`."""
    return importlib.import_module(f"scenarios.{name}")


def summary(name: str) -> str:
    return (load(name).__doc__ or "").partition("\n")[0]


def run_scenario(name: str, guest_kernel: Kernel, keep: bool) -> str:
    """Returns "passed", "failed" or "skipped"."""
    print(f"\n=== {name}: {summary(name)}", flush=True)
    directory = host.scratch_directory()
    outcome = "failed"
    try:
        with Lab(directory, guest_kernel) as lab:
            try:
                programs.pack_lunfs(lab.share / "lunfs.tar")
                load(name).run(lab)
                if not lab.passed and not lab.failed:
                    raise Failure("the scenario checked nothing")
            except Skipped as reason:
                lab.note(f"not run: {reason}")
                outcome = "failed" if lab.failed else "skipped"
            except Failure as failure:
                lab.check(False, str(failure))
            except Exception:
                lab.check(False, traceback.format_exc())
            else:
                outcome = "failed" if lab.failed else "passed"
    finally:
        clean_up(directory, keep or outcome == "failed")
    return outcome


def clean_up(directory: Path, keep: bool) -> None:
    shutil.rmtree(directory / "share" if keep else directory, ignore_errors=True)
    if keep:
        print(f"logs and disks: {directory}", flush=True)


def parse_arguments(known: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="tests/machines/run", description=__doc__,
                                     formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help="default: all")
    parser.add_argument("--list", action="store_true", help="list the scenarios")
    parser.add_argument("--kernel", default="6.1", help=f"{', '.join(SUITES)} or a Debian suite; default: %(default)s")
    parser.add_argument("--keep", action="store_true", help="also keep the logs of scenarios that pass")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.scenarios if name not in known]:
        parser.error(f"unknown scenario {unknown[0]}; choose from {', '.join(known)}")
    return arguments


def main() -> int:
    known = sorted(path.stem for path in SCENARIOS.glob("[!_]*.py"))
    arguments = parse_arguments(known)
    if arguments.list:
        for name in known:
            print(f"{name:26} {summary(name)}")
        return 0
    try:
        host.prepare()
        guest_kernel = kernel(arguments.kernel)
        image.root_image()
        programs.lunfs()
        results = [(name, run_scenario(name, guest_kernel, arguments.keep)) for name in arguments.scenarios or known]
    except Failure as failure:
        print(f"tests/machines/run: {failure}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("tests/machines/run: interrupted", file=sys.stderr)
        return 130
    print()
    for name, outcome in results:
        if outcome != "passed":
            print(f"{outcome}: {name}")
    outcomes = [outcome for _, outcome in results]
    print(f"{outcomes.count('passed')} passed, {outcomes.count('failed')} failed")
    return int("failed" in outcomes or "passed" not in outcomes)
