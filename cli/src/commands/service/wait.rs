//! Waits until a stored edit has taken effect.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use mounts::client::Daemon;
use service::admin::{Item, Overview};
use service::status::{Cause, Phase};

use super::{client, report, review};

/// Covers a failover, beyond the start and stop timeouts of the services.
const MARGIN: Duration = Duration::from_secs(60);
/// A running service gets this long to pass an edited check: two attempts, with their timeouts.
const NEW_CHECK_TIMEOUT: Duration = Duration::from_secs(11);
/// How long to wait for an unresponsive node, which may be running the service. By then it has replied or has been
/// evicted.
const UNRESPONSIVE_MAX: Duration = Duration::from_secs(15);
/// How long a restarted service must keep running: 3 s, and the second in which a supervisor notices the end of a unit.
const PROBATION: Duration = Duration::from_secs(4);
const POLL: Duration = Duration::from_millis(50);
/// How long a service must stay without an owner or a target node before the wait ends, because the nodes report at
/// different times.
const SETTLE: Duration = Duration::from_millis(500);

/// Waits for the services called `names`, and for those that run on one node with them. Returns the last state.
pub(crate) fn until_placed(daemon: &Daemon, names: &[&String]) -> anyhow::Result<Overview> {
    let mut overview = client::fetch(daemon)?;
    let named = names.iter().filter_map(|name| report::find(&overview, name));
    let groups: Vec<usize> = named.map(|item| item.start_order.0).collect();
    let mut items: Vec<Item> = overview.services.clone();
    items.retain(|item| groups.contains(&item.start_order.0));
    items.sort_by_key(|item| item.start_order);
    let limit: Duration = items.iter().map(|item| item.options.start_timeout() + item.options.stop_timeout()).sum();
    let deadline = Instant::now() + limit + MARGIN;
    for item in items.iter().filter(|item| item.report.service.enabled) {
        overview = until_running(daemon, &item.report.service.definition.name, deadline)?;
    }
    Ok(overview)
}

/// Fails unless the service called `name` runs `after` its restart on the node that had it `before`, and keeps running
/// there for [`PROBATION`]. The same holds for the services of its group that were running.
pub(super) fn watch_restart(daemon: &Daemon, before: &Overview, after: &Overview, name: &str) -> anyhow::Result<()> {
    let judge = |now: &Overview| {
        require_return(before, now, name).or_else(|error| {
            require_return(before, &until_stopped(daemon, name)?, name)?;
            Err(error)
        })
    };
    judge(after)?;
    let returned = Instant::now();
    loop {
        std::thread::sleep(POLL);
        let is_last = returned.elapsed() >= PROBATION;
        let now = client::fetch(daemon)?;
        if is_last {
            return judge(&now);
        }
        // A lock recovery can lose the owner's reply.
        if now.services.iter().all(|item| item.report.unresponsive.is_empty()) {
            judge(&now)?;
        }
    }
}

/// Waits while a service in the group of `name` stops after a failure, because its owner reports the cause only when
/// nothing of the service is left. Returns the last state.
fn until_stopped(daemon: &Daemon, name: &str) -> anyhow::Result<Overview> {
    let started = Instant::now();
    loop {
        let now = client::fetch(daemon)?;
        let group = report::find(&now, name).map(|item| item.start_order.0);
        let members = || now.services.iter().filter(|item| Some(item.start_order.0) == group);
        let is_stopping = |item: &Item| {
            item.report.phase == Phase::Restarting && started.elapsed() < item.options.stop_timeout() + SETTLE
        };
        if members().any(|item| item.report.last_failure.is_some()) || !members().any(is_stopping) {
            return Ok(now);
        }
        std::thread::sleep(POLL);
    }
}

fn require_return(before: &Overview, after: &Overview, name: &str) -> anyhow::Result<()> {
    let Some(named) = report::find(before, name) else { return Ok(()) };
    let ran_with_it = |item: &&Item| {
        *item != named && item.start_order.0 == named.start_order.0 && item.report.phase == Phase::Running
    };
    for old in [named].into_iter().chain(before.services.iter().filter(ran_with_it)) {
        let name = &old.report.service.definition.name;
        let new = report::find(after, name).with_context(|| format!("service {name} was removed meanwhile"))?;
        let owner = report::node(&old.report);
        // A failed program starts again, so its phase alone can look right. A restart clears only the failures of the
        // named service.
        let failure = new.report.last_failure.as_ref().filter(|_| old == named || old.report.last_failure.is_none());
        let is_in_place = owner.is_none() || new.report.node == old.report.node;
        if new.report.phase == Phase::Running && is_in_place && failure.is_none() {
            continue;
        }
        let on = |node: Option<String>| node.map(|node| format!(" on {node}")).unwrap_or_default();
        let state = report::shown_state(new);
        let causes = report::failures(new).into_iter().chain(failure.map(report::describe));
        let causes: String = causes.map(|cause| format!("; {cause}")).collect();
        bail!(
            "service {name} did not come back{}{causes}. It is {state}{}; see 'lunfs status'",
            on(owner),
            on(report::node(&new.report))
        );
    }
    Ok(())
}

/// Fails if one of the services called `names` has failed on all nodes, fails an edited check, or has ended while
/// unmanaged. Prints their other problems.
pub(super) fn report_problems(daemon: &Daemon, overview: &Overview, names: &[&String]) -> anyhow::Result<()> {
    for item in names.iter().filter_map(|name| report::find(overview, name)) {
        match report::problem(item, overview, &report::mount_point(daemon)) {
            Some((_, detail)) if item.report.phase == Phase::Failed || item.is_unverified || item.is_unmanaged => {
                bail!("{detail}")
            }
            Some((_, detail)) => review::warn(&detail),
            None => {}
        }
    }
    Ok(())
}

/// Waits until the service runs on the right node, until no node can run it, or until its first start has failed the
/// health check: every further attempt would take another start timeout.
fn until_running(daemon: &Daemon, name: &str, deadline: Instant) -> anyhow::Result<Overview> {
    let started = Instant::now();
    let mut progressed = Instant::now();
    let mut notice = String::new();
    // A failure that precedes the edit does not count.
    let mut had_failed = None;
    while Instant::now() < deadline {
        let overview = client::fetch(daemon)?;
        let item = report::find(&overview, name).with_context(|| format!("service {name} was removed meanwhile"))?;
        let report = &item.report;
        let awaits_reply = !report.unresponsive.is_empty() && started.elapsed() < UNRESPONSIVE_MAX;
        if !report.is_current || report.target.is_some() || report.node.is_some() || awaits_reply {
            progressed = Instant::now();
        }
        let is_on_target = report.phase == Phase::Running && report.node == report.target;
        let is_placed = report.is_current && (is_on_target || item.is_unmanaged);
        let awaits_check = item.is_unverified && !item.is_unmanaged && started.elapsed() < NEW_CHECK_TIMEOUT;
        if is_placed && !awaits_check && !awaits_reply || progressed.elapsed() >= SETTLE {
            return Ok(overview);
        }
        let is_starting = report.is_current && matches!(report.phase, Phase::Starting | Phase::Restarting);
        let failure = report.last_failure.as_ref().filter(|failure| failure.cause == Some(Cause::Check));
        if is_starting
            && !*had_failed.get_or_insert(failure.is_some())
            && let Some(failure) = failure
        {
            bail!(
                "service {name} is not ready: {}. The nodes keep trying; correct the check or --start-timeout with \
                 'lunfs service set'",
                report::describe(failure)
            );
        }
        let awaited = if awaits_check || is_starting && report.service.definition.check.is_some() {
            format!("the health check of service {name} to pass")
        } else {
            format!("service {name}, which is {}", report::shown_state(item))
        };
        if started.elapsed() >= client::NOTICE_AFTER && notice != awaited {
            eprintln!("lunfs service: waiting for {awaited}");
            notice = awaited;
        }
        std::thread::sleep(POLL);
    }
    bail!("the change is stored, but service {name} is not running yet; see 'lunfs status'")
}
