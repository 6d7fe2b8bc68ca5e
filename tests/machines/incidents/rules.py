"""Runs incidents, and checks the rules of the site."""

import re
import time
from concurrent.futures import ThreadPoolExecutor

from bulk import JOBS
from catalogue import INCIDENTS, Harm
from shell import background, read, say
from workload import SMALL_CALL_S, Job, lost_steps

RULES = {
    1: "nothing synced is lost, and nothing runs twice",
    2: "a node whose daemon and disk kept working loses no acknowledged change",
    3: "a healthy machine is not evicted or powered off, its programs get no error, and none is powered off twice",
    4: "everything works again 60 s after the cause is gone",
    5: "status names the cause while programs wait or fail",
    6: f"without an incident, no small call of a bystander takes more than {SMALL_CALL_S} s",
    7: "after the loss of power, cable or disk, the web server is back within the limit for the disk",
}
SPEED_RULES = 6, 7
HEALING_S = 60
# How long a round without an incident goes on after its bulk job, whose checkpoint may come late.
QUIET_S = 10
# What programs may fail or wait for when the first cause is gone.
AFTERMATH = "processes to restart|It is waiting for the (disk: reading the journals|journal replay)"


def status_of(machine, seconds=15):
    """The reports of the volumes that are not healthy."""
    reports = (machine.run(f"lunfs status {mount}", seconds)[1] for mount in machine.volumes)
    return "\n".join(report for report in reports if ": HEALTHY" not in report)


class Round:
    """A bulk job, and one incident or a pair. Either may be absent."""

    def __init__(self, site, incidents, bulk, checks_speed):
        self.site, self.incidents, self.violations, self.restarted, self.is_over = site, incidents, [], [], False
        self.jobs = [program for program in site.programs if isinstance(program, Job)]
        self.bulk, self.checks_speed = bulk, checks_speed
        # The longest time without a reply from each service, from the start of the first incident.
        self.outages = {}

    def violate(self, rule, text):
        if self.checks_speed or rule not in SPEED_RULES:
            self.violations.append(rule)
            say(f"VIOLATION of rule {rule} ({RULES[rule]}): {text}")

    def harm(self, machine):
        return max([Harm.NONE, *(incident.harm.get(machine, Harm.NONE) for incident in self.incidents)])

    def run(self, percent, offset):
        """The first incident strikes at `percent` of the bulk job, and the second one `offset` seconds later."""
        site, began = self.site, time.time()
        site.fenced, daemons = [], {machine: (machine.init, machine.daemon()) for machine in site.machines}
        watchers = [background(self.count_instances), *(background(self.watch_status, it) for it in site.machines)]
        if self.bulk:
            self.bulk.prepare()
            site.programs.append(self.bulk)
            self.bulk.run_until(percent)
            time.sleep(0 if self.incidents else QUIET_S)
            self.check_calls(began)
            # No incident has excused anything yet.
            self.check_bystanders(began, daemons)
        was_synced = self.bulk and self.bulk.has_succeeded()
        began = time.time()
        with ThreadPoolExecutor() as pool:
            running = []
            for incident in self.incidents:
                time.sleep(offset if running else 0)
                running.append(pool.submit(INCIDENTS[incident.name], incident))
        for future in running:
            future.result()
        ended = time.time()
        is_healed = self.heal(ended)
        self.is_over = True
        self.outages = {name: getattr(site, name).longest_outage(began) for name in ("web", "database")}
        say(
            f"    {time.time() - ended:.0f} s later; longest outage: web {self.outages['web']:.1f} s, "
            f"database {self.outages['database']:.1f} s; restarted {self.restarted}; fenced {site.fenced}"
        )
        limit = site.disk.model.takeover_s
        if any(incident.allows_takeover for incident in self.incidents) and self.outages["web"] > limit:
            self.violate(7, f"{self.outages['web']:.1f} s instead of {limit} s")
        for watcher in watchers:
            watcher.join()
        self.check_bystanders(began, daemons)
        for machine in [] if is_healed else site.machines:
            machine.run(machine.on_volumes("lunfs clear $M"), 10)
        self.check_data()
        if self.bulk and is_healed:
            self.check_bulk_job(was_synced)
            site.programs.remove(self.bulk)

    def count_instances(self):
        seen = 0
        while not self.is_over:
            # A machine that resumes needs a moment to kill its instance.
            seen = seen + 1 if sum(bool(machine.runs("redis-server")) for machine in self.site.machines) > 1 else 0
            if seen == 2:
                self.violate(1, "two machines run the database")
            time.sleep(0.4)

    def watch_status(self, machine):
        unexplained = 0
        while not (time.sleep(1) or self.is_over):
            symptoms = [f"{job} {what}" for job in self.jobs if job.machine is machine and (what := job.symptom())]
            if machine.is_paused or not symptoms:
                unexplained = 0
                continue
            status = status_of(machine)
            if "programs wait for a lock" in status:
                # Its remedy leads to the holder.
                status += "".join(status_of(it, 5) for it in self.site.machines)
            causes = "|".join([AFTERMATH, *(incident.cause for incident in self.incidents)])
            is_explained = re.search(causes, " ".join(status.split()))
            # The cause may have ended a moment ago.
            unexplained = 0 if is_explained else unexplained + 1
            if unexplained == 5:
                return self.violate(5, f"{symptoms}, and status says:\n{status}")

    def heal(self, ended):
        """Everything has to work twice in a row, because a reaction can come late."""
        since, passed = ended, 0
        while passed < 2:
            time.sleep(1)
            wrong = [problem for machine in self.site.machines for problem in self.problems_of(machine, since)]
            wrong += [name for name in ("web", "database") if getattr(self.site, name).served[-1] < time.time() - 1.5]
            if not wrong:
                since, passed = time.time(), passed + 1
            elif time.time() > ended + HEALING_S:
                reports = "\n".join(f"{it}: {status_of(it)}" for it in self.site.machines)
                self.violate(4, f"not working: {wrong}\n{reports}")
                return False
        return True

    def problems_of(self, machine, since):
        if not machine.is_up or not all(map(machine.device_number, machine.volumes)):
            return [f"the mount on {machine}"]
        status = " ".join(machine.run(f"lunfs status {mount}", 15)[1] for mount in machine.volumes)
        if machine.run("dd if=/dev/zero of=$M/$N/probe-$RANDOM count=1 conv=fsync", 3)[0] != 0:
            return [f"a new program on {machine}"]
        listed = re.findall(rf"{machine} +process to restart .*PID (\d+)", status)
        sessions = {machine.process(pid).get("NSsid") for pid in listed}
        for program in self.site.programs_on(machine):
            if program.pid in sessions or program.has_died():
                self.restart(program)
        unsettled = re.findall("is (?:being|unreachable|not responding|suspended|offline|not running)|unfenced", status)
        return unsettled + [program for program in self.site.programs_on(machine) if not program.works(since)]

    def restart(self, program):
        """The remedy that status names."""
        # A write in flight counts as lost if the daemon ends without its lease.
        harms = {"shell": None, "careful": Harm.DEAD, **dict.fromkeys(["sqlite", *JOBS], Harm.DISTURBED)}
        least = harms.get(program.kind, Harm.CRASHED)
        if least is None or self.harm(program.machine) < least:
            self.violate(3 if self.harm(program.machine) == Harm.NONE else 4, f"{program} needs a restart")
            say(f"    its last output: {read(program.log).splitlines()[-3:]}")
        self.restarted.append(program)
        program.stop()
        program.start()

    def check_calls(self, began):
        waits = {str(job): job.slowest_call(began) for job in self.jobs}
        waits |= {name: getattr(self.site, name).longest_outage(began) for name in ("web", "database")}
        slowest = max(waits, key=waits.get)
        say(f"    {self.bulk} has run for {time.time() - began:.0f} s; slowest call: {slowest}, {waits[slowest]:.1f} s")
        if late := [f"{name} {seconds:.1f} s" for name, seconds in waits.items() if seconds > SMALL_CALL_S]:
            self.violate(6, ", ".join(late))

    def check_bystanders(self, began, daemons):
        for machine in self.site.machines:
            if machine in self.site.fenced and self.harm(machine) < Harm.DEAD:
                self.violate(3, f"{machine} was powered off")
            elif self.site.fenced.count(machine) > sum(it.harm.get(machine) == Harm.DEAD for it in self.incidents):
                self.violate(3, f"{machine} was powered off {self.site.fenced.count(machine)} times")
            elif self.harm(machine) == Harm.NONE and daemons[machine] != (machine.init, machine.daemon()):
                self.violate(3, f"{machine} was evicted")
        for job in (job for job in self.jobs if self.harm(job.machine) < Harm.DISTURBED):
            if errors := job.errors(began):
                self.violate(3, f"{job} got {len(errors)} errors: {errors[0]}")

    def check_data(self):
        if self.site.database.missing:
            self.violate(1, f"the database has lost {len(self.site.database.missing)} commits")
        by_machine = [[job for job in self.jobs if job.machine is machine] for machine in self.site.machines]
        with ThreadPoolExecutor() as pool:
            losses = [loss for lost in pool.map(lost_steps, by_machine) for loss in lost.items()]
        for job, missing in losses:
            if synced := [step.name for step in missing if step.outcome == "synced"]:
                self.violate(1, f"{job} has lost {synced}")
            elif missing and self.harm(job.machine) < Harm.CRASHED:
                self.violate(2, f"{job} has lost {len(missing)} changes")

    def check_bulk_job(self, was_synced):
        if not self.bulk.wait():
            # After a loss, its sync fails until the record is cleared, and up to twice more.
            self.bulk.machine.run("lunfs clear $M; lunfs sync $M || lunfs sync $M")
            self.restart(self.bulk)
        if not self.bulk.wait():
            self.violate(4, f"{self.bulk} does not succeed: {self.bulk.errors()}")
        elif (was_synced or self.harm(self.bulk.machine) < Harm.CRASHED) and not self.bulk.is_complete():
            self.violate(1 if was_synced else 2, f"{self.bulk} has lost changes")
