"""The incidents. Each function returns when the cause is gone."""

import contextlib
import enum
import re
import signal
import time
from dataclasses import dataclass, field
from random import Random

from bulk import TIMEOUT_S
from cluster import Site
from machine import Machine
from shell import background, within

INCIDENTS = {}
NETWORK = "unreachable|for a reply from|cannot be reached|connection to node"
PEER = "not responding|fenced|recovered|suspended|lost changes|It is waiting"


class Harm(enum.IntEnum):
    """The worst that may happen to a machine."""

    NONE = 0
    # Its daemon is replaced without an error.
    RESTARTED = 1
    # It may have to leave the cluster for a while, and its programs may get errors.
    DISTURBED = 2
    # It may lose what it has not synced.
    CRASHED = 3
    # An agent may power it off.
    DEAD = 4


@dataclass
class Incident:
    name: str
    site: Site
    machine: Machine
    random: Random
    is_alone: bool
    seconds: float
    harm: dict = field(default_factory=dict)
    # What status has to say while programs wait or fail.
    cause: str = "$^"
    # Whether a peer can take the services over without waiting for the cause to go.
    allows_takeover: bool = False

    def expect(self, harm, cause, machines=None):
        self.harm, self.cause = dict.fromkeys(machines or [self.machine], harm), cause

    def command(self, command, machine=None, seconds=90):
        """Beside another incident, it may be refused."""
        (Machine.must if self.is_alone else Machine.run)(machine or self.machine, command, seconds)

    def boot_late(self, machine):
        disk, network = (self.random.choice([0, 0, 5, 5, 40]) for _ in range(2))
        self.site.boot(machine, disk, network, self.random.choice([0, 20]))

    @contextlib.contextmanager
    def dropping(self, machines, match):
        table = f"table inet t{id(self)}"
        rule = f"{table} {{ chain input {{ type filter hook input priority 0; iif eth0 {match} drop; }}; }}"
        for machine in machines:
            self.command(f"nft '{rule}'", machine)
        yield
        for machine in machines:
            machine.run(f"nft delete {table}")

    def faulty_link(self, match):
        # With its carrier intact, only a third node can tell which end of a link has failed.
        is_tie = len(self.site.machines) < (3 if self.is_alone else 4)
        self.expect(Harm.DISTURBED, NETWORK, self.site.machines if is_tie else None)
        with self.dropping([self.machine], match):
            time.sleep(self.seconds)


def incident(function):
    INCIDENTS[function.__name__.replace("_", "-")] = function


@incident
def crash(it):
    it.expect(Harm.CRASHED, PEER)
    it.command(f"kill -KILL {it.machine.daemon()}")


@incident
def hang(it):
    it.expect(Harm.DEAD, PEER)
    it.command(f"kill -STOP {it.machine.daemon()}")
    time.sleep(8)


@incident
def pause(it):
    it.expect(Harm.DEAD, PEER)
    it.machine.signal_all(signal.SIGSTOP)
    time.sleep(it.seconds)
    it.machine.signal_all(signal.SIGCONT)


@incident
def power_loss(it):
    it.expect(Harm.DEAD, PEER)
    it.allows_takeover = it.is_alone and it.site.has_agent
    it.machine.power_off()
    time.sleep(it.seconds)
    if it.is_alone and not it.site.has_agent and it.random.random() < 0.5:
        peer = next(machine for machine in it.site.machines if machine.is_up)
        remedy = within(30, lambda: re.search("lunfs evict .* --confirm-dead", peer.run("lunfs status $M")[1]))
        peer.must(remedy[0])
    it.boot_late(it.machine)


@incident
def power_cut(it):
    it.expect(Harm.DEAD, PEER, it.site.machines)
    for machine in it.site.machines:
        machine.power_off()
    boots = []
    for machine in it.random.sample(it.site.machines, len(it.site.machines)):
        time.sleep(it.seconds / (len(it.site.machines) - 1) if boots else 0)
        boots.append(background(it.boot_late, machine))
    for boot in boots:
        boot.join()


@incident
def shutdown(it):
    it.expect(Harm.DISTURBED if it.is_alone else Harm.DEAD, PEER)
    status, text = it.site.unmount(it.machine)
    assert status == 0 or not it.is_alone, text
    it.machine.power_off()
    it.boot_late(it.machine)


@incident
def shutdown_without_network(it):
    it.expect(Harm.DISTURBED if it.is_alone else Harm.DEAD, f"{PEER}|{NETWORK}")
    it.command("ip address flush dev eth0")
    it.site.unmount(it.machine)
    it.machine.power_off()
    it.site.boot(it.machine)


@incident
def cable(it):
    it.expect(Harm.RESTARTED if it.is_alone and it.seconds < 60 else Harm.DISTURBED, NETWORK)
    it.allows_takeover = it.is_alone
    it.machine.cut(1)
    time.sleep(it.seconds)
    it.machine.cut(-1)


@incident
def flapping(it):
    it.expect(Harm.DISTURBED, NETWORK)
    end = time.time() + it.seconds
    while time.time() < end:
        for change, longest in (1, 9), (-1, 3):
            it.machine.cut(change)
            time.sleep(it.random.uniform(0.3, longest))


@incident
def switch_restart(it):
    it.expect(Harm.NONE if it.is_alone and it.seconds < 60 else Harm.DISTURBED, NETWORK, it.site.machines)
    for machine in it.site.machines:
        machine.cut(1)
    time.sleep(it.seconds)
    for machine in it.site.machines:
        machine.cut(-1)
        time.sleep(it.random.random())


@incident
def switch_hang(it):
    is_harmless = it.is_alone and it.seconds < 60 and len(it.site.machines) > 2
    it.expect(Harm.NONE if is_harmless else Harm.DISTURBED, NETWORK, it.site.machines)
    with it.dropping(it.site.machines, ""):
        time.sleep(it.seconds)


@incident
def one_way_link(it):
    it.faulty_link("")


@incident
def lossy_link(it):
    it.faulty_link(f"numgen random mod 100 < {it.random.choice([10, 40])}")


@incident
def small_mtu(it):
    it.faulty_link("meta length > 600")


@incident
def new_address(it):
    it.expect(Harm.NONE if it.is_alone else Harm.DISTURBED, NETWORK)
    old, it.machine.ip = it.machine.ip, f"192.0.2.{it.random.randrange(10, 25) * 10 + it.machine.number}"
    it.command(f"ip address delete {old}/24 dev eth0; ip address add {it.machine.ip}/24 dev eth0")
    time.sleep(12)


def without_disk(it, machines):
    it.expect(Harm.DEAD, f"{PEER}|lease|the disk", machines)
    fault = it.random.choice(["fail", "hang"])
    for machine in machines:
        machine.set_disk(fault)
    time.sleep(it.seconds)
    for machine in machines:
        machine.set_disk("")


@incident
def path_outage(it):
    without_disk(it, [it.machine])


@incident
def lost_volume(it):
    """The path to the last volume fails until a peer has taken that volume over. The machine keeps its power."""
    it.expect(Harm.CRASHED if it.is_alone and it.site.extra_disks else Harm.DEAD, f"{PEER}|lease|the disk")
    it.allows_takeover = it.is_alone and bool(it.machine.runs("redis-server"))
    peer = next(machine for machine in it.site.machines if machine is not it.machine)
    it.machine.disks[-1].set_fault(it.machine.number, "fail")
    status = f"lunfs status {list(peer.volumes)[-1]}"
    is_taken_over = within(100, lambda: re.search(rf"{it.machine} .*offline", peer.run(status, 15)[1]), 2)
    it.machine.disks[-1].set_fault(it.machine.number, it.machine.disk_fault)
    assert is_taken_over or not it.is_alone, peer.run(status, 15)[1]


@incident
def disk_outage(it):
    without_disk(it, it.site.machines)


@incident
def full_volume(it):
    it.expect(Harm.DISTURBED, "volume is full", it.site.machines)
    # Each free extent costs a request to the disk. A loop that outlasts this call would fill the volume again.
    it.machine.run("for size in 16M 1M 4K; do while fallocate -l $size $M/ballast$((i++)); do :; done; done", 900)
    time.sleep(min(it.seconds, 12))
    # With a loss on record, the sync runs and then fails.
    remove = "mountpoint -q $M && rm -f $M/ballast* && { lunfs sync $M || lunfs sync $M 2>&1 | grep 'are lost'; }"
    within(120, lambda: it.machine.run(remove)[0] == 0, 1)


@incident
def full_run(it):
    it.machine.run("cat /dev/zero >/run/ballast")
    it.command("lunfs status $M | grep '/run is full' && lunfs service move $M db $N && lunfs service unmove $M db")
    time.sleep(min(it.seconds, 8))
    it.machine.run("rm /run/ballast")


@incident
def freeze(it):
    it.expect(Harm.NONE, "lunfs thaw")
    status, text = it.machine.run("lunfs freeze $M", 200)
    assert status == 0 or not it.is_alone, text
    time.sleep(it.seconds)
    it.command("lunfs thaw $M")


@incident
def restart(it):
    it.expect(Harm.RESTARTED if it.is_alone else Harm.DISTURBED, PEER)
    it.command("lunfs restart $M")


@incident
def standby(it):
    it.command("lunfs standby $M $N")
    within(120, lambda: it.machine.run("lunfs unstandby $M $N")[0] == 0, 1)


@incident
def fence_test(it):
    peer = it.random.choice([machine for machine in it.site.machines if machine is not it.machine])
    it.expect(Harm.DEAD, PEER)
    it.command(f"lunfs fence test $M {it.machine} --yes" + ("" if it.site.has_agent else "; [ $? = 1 ]"), peer)


@incident
def administration(it):
    # lunfs adds a journal only if as much space remains free, and the jobs may have used up the rest.
    it.site.disk.grow(2 * it.site.journal_mib + 32)
    for machine in it.site.machines:
        it.command("losetup --set-capacity /dev/sdb", machine)
    commands = ["grow $M && lunfs journals $M add 1", "label $M site", "key rotate $M", "scrub $M", "df $M", "locks $M"]
    commands += ["quota $M set --dir $N --limit 1G && lunfs quota $M set --dir $N --limit none", "events $M"]
    commands += ["service export $M >$D/services && lunfs service apply $M $D/services", "doctor $M; [ $? -lt 2 ]"]
    commands += ["service move $M web $N && lunfs service unmove $M web", "trim $M; [ $? -lt 2 ]", "fence show $M; :"]
    for command in it.random.sample(commands, len(commands))[: None if it.is_alone else 3]:
        # A scrub reads every file's dinode, as a bulk job does.
        it.command(f"lunfs {command}", seconds=TIMEOUT_S if command.startswith("scrub") else 90)
