"""Measures the outages of Apache on a floating address, while all machines but one lose power in turn, and return."""

from __future__ import annotations

import time

from cluster import Site
from machine import MOUNT, Machine
from shell import say, within
from workload import WEB, Program, WebClient

# The options that docs/manual/incidents.md states.
OPTIONS = {"seed": 1, "machines": 5, "volumes": 1, "fencing": "agent", "disk": "fast"}
AGENT_DELAY_S = 0.5
LIMITS_S = {"idle": 4.5, "busy": 6.0}
MODULES = "mpm_event", "authz_core", "dir"
WRITERS = {
    "large": "while dd if=/dev/zero of=$M/$N/large bs=1M count=16 conv=fsync status=none; do :; done",
    "small": "cd $M/$N; while seq 200000 | split -l 1000 - small && rm small*; do :; done",
}


def start_apache(site: Site) -> WebClient:
    lines = [f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so" for name in MODULES]
    lines += ["ServerName web", "Listen 80", "User www-data", "Group www-data", "PidFile /run/apache.pid"]
    lines += ["DefaultRuntimeDir /run", f"DocumentRoot {MOUNT}/html", f"ErrorLog {MOUNT}/logs/error.log"]
    lines += [f"TransferLog {MOUNT}/logs/access.log"]
    (site.work / "apache.conf").write_text("\n".join([*lines, ""]))
    site.machines[0].must("cd $M && mkdir html logs && echo page >html/index.html && lunfs sync .")
    command = f"apache2 -DFOREGROUND -f {site.work}/apache.conf"
    site.add_service("web", WEB, f"--check http://{WEB}/ -- {command}")
    return WebClient()


def outage(web: WebClient, owner: Machine, since: float) -> float:
    """The longest time without a reply from `since` until `owner` serves."""
    assert within(90, lambda: owner.runs("apache2")), f"{owner} does not start Apache"
    started = time.time()
    assert within(30, lambda: web.served[-1] > started + 1), f"{owner} does not serve"
    return web.longest_outage(since)


def measure(site: Site, load: str) -> bool:
    """Returns whether each power loss stays within the limit for `load`."""
    (site.work / "delay").write_text(str(AGENT_DELAY_S))
    web, passed = start_apache(site), True
    for machine in site.machines:
        machine.must("mkdir $M/$N")
        if load == "busy":
            site.programs += [Program(machine, name, f"sh -c '{loop}'") for name, loop in WRITERS.items()]
    for program in site.programs:
        program.start()
    for machine, successor in zip(site.machines, site.machines[1:]):
        # Each round meets the heartbeats in another phase.
        time.sleep(5 + machine.number / 8)
        say(f"{machine} loses power")
        began = time.time()
        machine.power_off()
        seconds = outage(web, successor, began)
        say(f"    {successor} serves after an outage of {seconds:.2f} s")
        passed &= seconds <= LIMITS_S[load]
    for machine in reversed(site.machines[:-1]):
        began = time.time()
        site.boot(machine)
        say(f"    failback to {machine}: {outage(web, machine, began):.2f} s")
    return passed and not site.fenced
