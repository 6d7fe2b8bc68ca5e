"""Runs incidents, and checks the rules of the site."""

import re
import time
from concurrent.futures import ThreadPoolExecutor

from catalogue import INCIDENTS, Harm
from machine import background, say
from workload import Job

RULES = {
    1: "nothing synced is lost, and nothing runs twice",
    2: "a node whose daemon and disk kept working loses no acknowledged change",
    3: "a healthy machine is not evicted or powered off, and its programs get no error",
    4: "everything works again 60 s after the cause is gone",
    5: "status names the cause while programs wait or fail",
}
HEALING_S = 60
# What programs may fail or wait for when the first cause is gone.
AFTERMATH = "processes to restart|It is waiting for the (disk: reading the journals|journal replay)"


class Round:
    """One incident, or a pair."""

    def __init__(self, site, incidents):
        self.site, self.incidents, self.violations, self.restarted, self.is_over = site, incidents, [], [], False
        self.jobs = [program for program in site.programs if isinstance(program, Job)]

    def violate(self, rule, text):
        self.violations.append(rule)
        say(f"VIOLATION of rule {rule} ({RULES[rule]}): {text}")

    def harm(self, machine):
        return max(incident.harm.get(machine, Harm.NONE) for incident in self.incidents)

    def run(self, offset):
        site, began = self.site, time.time()
        site.fenced, daemons = [], {machine: (machine.init, machine.daemon()) for machine in site.machines}
        watchers = [background(self.count_instances), *(background(self.watch_status, it) for it in site.machines)]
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
        say(
            f"    {time.time() - ended:.0f} s later; longest outage: web {site.web.longest_outage(began):.1f} s, "
            f"database {site.database.longest_outage(began):.1f} s; restarted {self.restarted}; fenced {site.fenced}"
        )
        for watcher in watchers:
            watcher.join()
        self.check_bystanders(began, daemons)
        for machine in [] if is_healed else site.machines:
            machine.run("lunfs clear $M", 10)
        self.check_data()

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
            status = machine.run("lunfs status $M", 15)[1]
            if "programs wait for a lock" in status:
                # Its remedy leads to the holder.
                status += "".join(it.run("lunfs status $M | grep -v HEALTHY", 5)[1] for it in self.site.machines)
            causes = "|".join([AFTERMATH, *(incident.cause for incident in self.incidents)])
            is_explained = ": HEALTHY" not in status and re.search(causes, " ".join(status.split()))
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
                reports = "\n".join(f"{it}: {it.run('lunfs status $M', 15)[1]}" for it in self.site.machines)
                self.violate(4, f"not working: {wrong}\n{reports}")
                return False
        return True

    def problems_of(self, machine, since):
        if not machine.is_up or not machine.device_number():
            return [f"the mount on {machine}"]
        status = machine.run("lunfs status $M", 15)[1]
        if machine.run("dd if=/dev/zero of=$M/$N/probe-$RANDOM count=1 conv=fsync", 3)[0] != 0:
            return [f"a new program on {machine}"]
        listed = re.findall(rf"{machine} +process to restart .*PID (\d+)", status)
        sessions = {machine.process(pid).get("NSsid") for pid in listed}
        for program in self.site.programs_on(machine):
            has_died = program.boot == machine.init and time.time() > program.started + 2 and not program.is_running()
            if program.pid in sessions or has_died:
                self.restart(program)
        unsettled = re.findall("is (?:being|unreachable|not responding|suspended|offline|not running)|unfenced", status)
        return unsettled + [program for program in self.site.programs_on(machine) if not program.works(since)]

    def restart(self, program):
        """The remedy that status names."""
        # A write in flight counts as lost if the daemon ends without its lease.
        least = {"sqlite": Harm.DISTURBED, "shell": None, "careful": Harm.DEAD}.get(program.kind, Harm.CRASHED)
        if least is None or self.harm(program.machine) < least:
            self.violate(3 if self.harm(program.machine) == Harm.NONE else 4, f"{program} needs a restart")
        self.restarted.append(program)
        program.stop()
        program.start()

    def check_bystanders(self, began, daemons):
        for machine in self.site.machines:
            if machine in self.site.fenced and self.harm(machine) < Harm.DEAD:
                self.violate(3, f"{machine} was powered off")
            elif self.harm(machine) == Harm.NONE and daemons[machine] != (machine.init, machine.daemon()):
                self.violate(3, f"{machine} was evicted")
        for job in (job for job in self.jobs if self.harm(job.machine) < Harm.DISTURBED):
            if errors := [step.outcome for step in job.steps(began) if step.outcome.startswith("error")]:
                self.violate(3, f"{job} got {len(errors)} errors: {errors[0]}")

    def check_data(self):
        if self.site.database.missing:
            self.violate(1, f"the database has lost {len(self.site.database.missing)} commits")
        for job in self.jobs:
            steps, job.checked = job.steps(job.checked), time.time()
            missing = job.missing([step for step in steps if not step.outcome.startswith("error")])
            if synced := [step.name for step in missing if step.outcome == "synced"]:
                self.violate(1, f"{job} has lost {synced}")
            elif missing and self.harm(job.machine) < Harm.CRASHED:
                self.violate(2, f"{job} has lost {len(missing)} changes")
