"""Installs the Helm chart in a real Kubernetes cluster with two nodes on this machine, and runs scenarios.

It needs root, Debian, cgroup v1 and micromamba, and installs the rest. LUNFS_BIN is the program under test; the default
is a release build. After a failure, the logs are in target/kubernetes.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import failures
import kube
import operations
import sidecars
import volumes

SCENARIOS: dict[str, Callable[[], str]] = {
    scenario.__name__: scenario
    for scenario in (
        *(volumes.identity, volumes.protocol, volumes.manual, volumes.share, volumes.static, volumes.size),
        *(volumes.scale, volumes.kills, volumes.upgrade),
        *(operations.settings, operations.rollout, operations.drain, operations.taint, operations.copies),
        *(operations.options, operations.previous, operations.fenced),
        *(failures.loss, failures.remount, failures.failover, failures.stale, failures.outage),
    )
}


def program() -> Path:
    if "LUNFS_BIN" in os.environ:
        return Path(os.environ["LUNFS_BIN"])
    subprocess.run(["cargo", "build", "--release", "--locked"], cwd=kube.REPOSITORY, check=True)
    return kube.REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target") / "release/lunfs"


def run(scenario: Callable[[], str]) -> None:
    began = time.monotonic()
    figures = scenario()
    sidecars.delete_all()
    volumes.await_no_leftovers()
    print(f"ok {scenario.__name__} ({time.monotonic() - began:.0f} s): {figures}", flush=True)


def save_logs() -> None:
    logs = kube.REPOSITORY / "target/kubernetes"
    shutil.rmtree(logs, ignore_errors=True)
    for source in [*kube.STATE.glob("log"), *kube.STATE.glob("node*/log/pods")]:
        shutil.copytree(source, logs / source.relative_to(kube.STATE))
    print(f"FAILED; the logs are in {logs}", file=sys.stderr)


def main() -> int:
    listing = "\n".join(f"  {name:9} {scenario.__doc__}" for name, scenario in SCENARIOS.items())
    parser = argparse.ArgumentParser("tests/kubernetes/run", description=__doc__, epilog=f"scenarios:\n{listing}")
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("scenario", nargs="*", help="default: all")
    parser.add_argument("--keep", action="store_true", help="reuse a running cluster, and leave it running")
    arguments = parser.parse_args()
    if unknown := set(arguments.scenario) - set(SCENARIOS):
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}")
    if os.geteuid() or not Path("/sys/fs/cgroup/memory").exists():
        parser.exit(77, "not run: needs root and cgroup v1\n")
    is_running = kube.STATE.exists()
    if is_running and not arguments.keep:
        parser.error(f"{kube.STATE} exists; run: {kube.RIG} down")
    if status := subprocess.run([kube.RIG, "install"]).returncode:
        return status
    binary = program()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if not is_running:
            kube.rig("up", len(kube.NODES))
        subprocess.run(["strip", "-o", kube.SHARE / "lunfs", binary], check=True)
        if is_running:
            kube.helm_upgrade(f"image={kube.new_image()},device=/dev/shared,format=true")
            kube.await_driver()
            sidecars.delete_all()
        else:
            run(volumes.install)
        for name in arguments.scenario or SCENARIOS:
            run(SCENARIOS[name])
        if not arguments.keep:
            kube.uninstall()
            print("ok uninstall: fsck finds no error")
    except Exception:
        save_logs()
        raise
    finally:
        if not arguments.keep:
            kube.rig("down")
    return 0


if __name__ == "__main__":
    sys.exit(main())
