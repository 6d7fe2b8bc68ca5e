"""A site: machines on one switch and the same disks, with a power switch for the fence agent."""

import time
from collections.abc import Sequence
from pathlib import Path

from disk import Disk
from machine import MOUNT, Machine
from shell import background, say, sh, within
from workload import DATABASE, WEB, DatabaseClient, Job, Logger, Program, WebClient, nginx

AGENT = r"""#!/bin/sh
while IFS== read -r key value; do case $key in action) action=$value ;; plug) plug=${0%/*}/$value ;; esac; done
[ ! -e "${0%/*}/delay" ] || sleep "$(cat "${0%/*}/delay")"
case $action in
metadata) printf '<resource-agent><parameter name="plug"/>%s</resource-agent>' \
    "$(printf '<action name="%s"/>' on off status monitor)" ;;
off | on) : >"$plug/turn-$action"; while [ -e "$plug/turn-$action" ]; do sleep 0.05; done; cat "$plug/said" ;;
status) [ -e "$plug/is-on" ] || exit 2 ;;
esac
"""
MOUNT_COMMAND = "lunfs mount -o services $DISK $M"


class Site:
    def __init__(self, work: Path, count: int, disk: Disk, journal_mib: int, extra_disks: Sequence[Disk] = ()) -> None:
        sh("mountpoint -q /sys/fs/fuse/connections || mount -t fusectl none /sys/fs/fuse/connections")
        # A machine that loses power would leave its control groups behind.
        sh("mount -t tmpfs -o ro none /sys/fs/cgroup")
        sh("ip link add switch address 02:00:00:00:00:09 up type bridge && ip address add 192.0.2.9/24 dev switch")
        self.work, self.extra_disks = work, list(extra_disks)
        self.machines = [Machine(number, work, disk, self.extra_disks) for number in range(1, count + 1)]
        self.disk, self.journal_mib = disk, journal_mib
        self.programs, self.fenced, self.has_agent = [], [], False

    def start(self, has_agent: bool) -> None:
        self.has_agent = has_agent
        for name, text in ("agent", AGENT), ("agent.toml", f'[agent]\nprogram = "{self.work}/agent"\n'):
            (self.work / name).write_text(text)
            (self.work / name).chmod(0o700)
        for machine in self.machines:
            machine.power_on(uptime=9000)
            machine.must(f"ip address add {machine.ip}/24 dev eth0")
            if has_agent:
                background(self.obey_agent, machine)
        # Another machine is the first on each volume, so their slots differ.
        for first, (mount, disk) in enumerate(self.machines[0].volumes.items()):
            for machine in self.machines[first:] + self.machines[:first]:
                machine.must(f"M={mount} DISK={disk}; {MOUNT_COMMAND}")
                if has_agent:
                    machine.must(f"lunfs fence set {mount} agent={self.work}/agent.toml")

    def add_service(self, name: str, address: str, arguments: str) -> None:
        nodes = ",".join(map(str, self.machines))
        self.machines[0].must(f"lunfs service add $M {name} --nodes {nodes} --address {address}/24 {arguments}")

    def start_web_server(self) -> None:
        self.machines[0].must("cd $M && mkdir html logs && echo page >html/index.html && lunfs sync .")
        self.add_service("web", WEB, f"-- {nginx(self.work, 80, f'{MOUNT}/logs/access.log')}")
        self.web: WebClient = WebClient()
        assert within(30, lambda: self.web.served[-1]), "the web server does not start"

    def start_programs(self):
        self.machines[0].must("cd $M && mkdir -p redis incoming spool/tmp spool/new && touch spool/log")
        self.start_web_server()
        self.add_service("db", DATABASE, f"--check tcp://127.0.0.1:6379 -- {DatabaseClient.COMMAND}")
        self.database = DatabaseClient()
        for machine in self.machines:
            machine.must("mkdir -p $M/$N/moved && cd $M/$N && touch careful && fallocate -l 2M mapper && lunfs sync $M")
            self.programs += [Logger(machine), Program(machine, "shell", "env -C $M/html sleep infinity")]
            self.programs += [Job(machine, kind) for kind in ("mover", "sqlite", "careful", "mapper", "sharer")]
            for mount in list(machine.volumes)[1:]:
                machine.must(f"touch {mount}/$N && lunfs sync {mount}")
            self.programs += [Job(machine, "archiver")] if self.extra_disks else []
        for program in self.programs:
            program.start()
        assert within(30, lambda: all(each.works(0) for each in self.programs)), "the programs do not start"
        assert within(30, lambda: self.database.served[-1]), "the database does not start"

    def programs_on(self, machine):
        return [program for program in self.programs if program.machine is machine]

    def boot(self, machine: Machine, disk_after: int = 0, network_after: int = 0, other_addresses: int = 0) -> None:
        """Like systemd, it waits for the disk and mounts once. Returns when disk and network are there."""
        if machine.power_on():
            add = "ip address add 10.${N#n}.$i.1/24 dev other"
            machine.run(f"ip link add other up type bridge; for i in $(seq {other_addresses}); do {add}; done")
            init = machine.init
            background(lambda: time.sleep(disk_after) or init == machine.init and self.mount(machine))
            time.sleep(network_after)
            machine.run(f"ip address add {machine.ip}/24 dev eth0")
            time.sleep(max(disk_after - network_after, 0))

    def mount(self, machine):
        status, text = machine.run(machine.on_volumes(MOUNT_COMMAND), 900)
        if status != 0:
            return say(f"{machine} has not mounted: {text.splitlines()[-1:]}")
        for program in self.programs_on(machine):
            program.start()

    def obey_agent(self, machine):
        while not time.sleep(0.05):
            if (machine.dir / "turn-off").exists():
                with machine.power:
                    (machine.dir / "said").write_text(f"Success: {'Powered' if machine.is_up else 'Already'} OFF")
                    self.fenced += [machine] * machine.is_up
                    machine.power_off()
                (machine.dir / "turn-off").unlink()
            if (machine.dir / "turn-on").exists():
                self.boot(machine)
                (machine.dir / "turn-on").unlink()

    def unmount(self, machine):
        for program in self.programs_on(machine):
            program.stop()
        return machine.run(machine.on_volumes("lunfs umount $M"), 90)

    def power_off(self) -> None:
        for machine in self.machines:
            machine.power_off()
