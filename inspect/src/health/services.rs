//! The state and the problems of services.

use mounts::client::{ControlError, Daemon};
use rustix::io::Errno;
use service::admin::{Failure, Item, Overview, Report};
use service::status::Phase;

use super::{Health, Problem};
use crate::text::escape;

/// The services of a volume, or the reason why their definitions are unusable.
#[derive(Default)]
pub struct Services {
    pub overview: Overview,
    error: Option<String>,
}

impl Services {
    /// Queries the services of `daemon`. Only invalid definitions count as an error. After any other error, the daemon
    /// has no services, or the status of the nodes explains it.
    pub(crate) fn of(daemon: &Daemon) -> Self {
        match daemon.reply_to(control::Command::Services) {
            Ok(overview) => Self { overview, ..Self::default() },
            Err(ControlError::Refused { errno, message }) if errno == Errno::BADMSG.raw_os_error() => {
                Self { error: Some(message), ..Self::default() }
            }
            Err(_) => Self::default(),
        }
    }

    /// Removes the output of failed commands, which may contain secrets.
    pub fn redact(&mut self) {
        let reports = self.overview.services.iter_mut().map(|item| &mut item.report);
        for failure in reports.flat_map(|report| report.failures.iter_mut().chain(&mut report.last_failure)) {
            failure.detail = None;
        }
    }

    /// The escaped names of the nodes in standby.
    pub(crate) fn standby(&self) -> Vec<String> {
        self.overview.standby.iter().map(|node| escape(node.as_bytes())).collect()
    }

    pub(crate) fn view(&self) -> Vec<monitor::Service> {
        let view = |item @ Item { report, .. }: &Item| monitor::Service {
            name: escape(report.service.definition.name.as_bytes()),
            state: shown_state(item),
            node: node(report),
            addresses: addresses(report),
        };
        self.overview.services.iter().map(view).collect()
    }

    /// A few words for the health line, if a service is unmanaged.
    pub(crate) fn remark(&self) -> Option<String> {
        let unmanaged: Vec<&Item> = self.overview.services.iter().filter(|item| item.is_unmanaged).collect();
        match unmanaged[..] {
            [] => None,
            [item] => Some(format!("service {} is unmanaged", item.report.service.definition.name)),
            _ => Some(format!("{} services are unmanaged", unmanaged.len())),
        }
    }

    pub(crate) fn problems(&self, place: &str) -> Vec<Problem> {
        let invalid = self.error.iter().map(|error| ("invalid service definitions".to_owned(), error.clone()));
        let problems = invalid.chain(problems(&self.overview, place));
        problems.map(|(summary, detail)| Problem { health: Health::Degraded, summary, detail }).collect()
    }
}

pub fn find<'a>(overview: &'a Overview, name: &str) -> Option<&'a Item> {
    overview.services.iter().find(|item| item.report.service.definition.name == name)
}

/// No node that replied owns the service, but another one may.
const fn is_unknown(report: &Report) -> bool {
    report.node.is_none() && !report.unresponsive.is_empty()
}

pub(crate) const fn state(report: &Report) -> &'static str {
    match report.phase {
        Phase::Standby | Phase::Failed if !report.service.enabled => "disabled",
        _ if is_unknown(report) => "unknown",
        Phase::Standby => "stopped",
        Phase::Waiting => "waiting",
        Phase::Starting => "starting",
        Phase::Running => "running",
        Phase::Restarting => "restarting",
        Phase::Stopping => "stopping",
        Phase::Failed => "failed",
    }
}

/// As [`state`], but also knows whether the service is unmanaged. One that has lost its supervisor counts as stopped,
/// so that the alert for a service that is down fires.
#[must_use]
pub const fn shown_state(item: &Item) -> &'static str {
    if item.is_unmanaged && is_supervised(&item.report) { "unmanaged" } else { state(&item.report) }
}

/// Whether a supervisor exists. Without one, systemd skips each start of the unit.
const fn is_supervised(report: &Report) -> bool {
    matches!(report.phase, Phase::Starting | Phase::Running)
}

/// A warning for each unmanaged service that still has its owner. The operator has chosen that state, so it leaves the
/// health as it is.
#[must_use]
pub fn maintenance_warnings(overview: &Overview, place: &str) -> Vec<String> {
    let warning = |Item { report, .. }: &Item| {
        let name = &report.service.definition.name;
        let state = if report.phase == Phase::Running { "running" } else { "stopped or not ready" };
        Some(format!(
            "Service {name} is unmanaged, and {state} on {}. No node restarts it or takes it over. To hand it back, \
             run: lunfs service manage {place} {name}",
            node(report)?
        ))
    };
    overview
        .services
        .iter()
        .filter(|item| item.is_unmanaged && is_supervised(&item.report))
        .filter_map(warning)
        .collect()
}

pub fn describe(Failure { node, cause, detail }: &Failure) -> String {
    let cause = cause.map_or_else(|| "unknown cause".to_owned(), |cause| cause.to_string());
    let detail = detail.as_ref().map_or_else(String::new, |detail| format!(" ({detail})"));
    format!("on {}, {cause}{detail}", escape(node.as_bytes()))
}

/// The nodes that cannot run the service, with the causes.
pub fn failures(item: &Item) -> Vec<String> {
    let given_up = item.report.failures.iter().filter(|failure| !item.links_down.contains(&failure.node));
    let link_down = |node: &String| format!("on {}, the network link of its address is down", escape(node.as_bytes()));
    given_up.map(describe).chain(item.links_down.iter().map(link_down)).collect()
}

/// For each problem a summary, and the cause with its remedy. `place` is the mount point.
pub fn problems(overview: &Overview, place: &str) -> Vec<(String, String)> {
    let foreign = (overview.is_foreign && !overview.services.is_empty()).then(|| {
        let detail = format!(
            "The services were defined on a volume with another UUID, so they are disabled here. To run one on this \
             volume: lunfs service enable {place} NAME. To delete it: lunfs service rm {place} NAME"
        );
        ("the services belong to another volume".to_owned(), detail)
    });
    let removed = overview.removed.iter().map(|name| {
        let detail = format!("Service {name} was removed, but has not stopped yet. The log of its owner has details.");
        (format!("service {name} is still stopping"), detail)
    });
    foreign
        .into_iter()
        .chain(removed)
        .chain(overview.services.iter().filter_map(|item| problem(item, overview, place)))
        .collect()
}

pub fn problem(item: &Item, overview: &Overview, place: &str) -> Option<(String, String)> {
    let report = &item.report;
    let name = &item.report.service.definition.name;
    if !report.service.enabled {
        return None;
    }
    if is_unknown(report) {
        let outlook = if item.is_unmanaged {
            "It is unmanaged, so no other node starts it"
        } else {
            "If its owner has failed, the next node starts it after the eviction"
        };
        let detail = format!(
            "The state of service {name} is unknown, because there is no reply from {}. {outlook}.",
            escape(report.unresponsive.join(", ").as_bytes())
        );
        return Some((format!("the state of service {name} is unknown"), detail));
    }
    if item.is_unmanaged {
        if is_supervised(report) {
            return None;
        }
        let detail = format!(
            "Service {name} has ended while it was unmanaged, and cannot be started by hand. Its command has exited, \
             or its owner has failed, unmounted or restarted its daemon. To start it, run: lunfs service manage {place} {name}"
        );
        return Some((format!("service {name} is unmanaged and not running"), detail));
    }
    if item.is_unverified {
        let detail = format!(
            "The new health check of service {name} has not passed yet, so the service will be restarted when its start \
             timeout ends. To correct the check, run: lunfs service set {place} {name} --check CHECK"
        );
        return Some((format!("the new check of service {name} has not passed"), detail));
    }
    let failures = failures(item);
    if !failures.is_empty() {
        let (summary, remedy) = if failures.len() == item.links_down.len() {
            ("has no network link", "Restore the link".to_owned())
        } else {
            ("has failed", format!("Fix the cause, then run: lunfs service enable {place} {name}"))
        };
        let extent = if report.phase == Phase::Failed { "" } else { " on some nodes" };
        let failures = failures.join("; ");
        let detail =
            format!("Service {name} {summary}{extent}: {failures}. The log of each node has details. {remedy}");
        return Some((format!("service {name} {summary}{extent}"), detail));
    }
    let mut prerequisites = item.options.after.iter().filter_map(|name| find(overview, name)).map(|item| &item.report);
    let cause = match (report.phase, prerequisites.find(|prerequisite| prerequisite.phase != Phase::Running)) {
        (Phase::Standby, _) if item.is_in_handover => "a service that it replaces has not stopped yet".to_owned(),
        (Phase::Standby | Phase::Waiting, Some(first)) => {
            format!("it starts after service {}, which is {}", first.service.definition.name, state(first))
        }
        (Phase::Standby, None) if report.target.is_none() => {
            let standby = if overview.standby.is_empty() { "" } else { ", or run 'lunfs unstandby'" };
            format!("none of its nodes is available. Mount or remount with -o services on one of them{standby}")
        }
        (Phase::Waiting, None) => "its previous owner has not released it or has not been fenced yet".to_owned(),
        (Phase::Stopping | Phase::Restarting, _) => {
            format!("it is {} on {}; if that lasts, see the log there", state(report), node(report)?)
        }
        (Phase::Starting, _) => format!("it is starting again: {}", describe(report.last_failure.as_ref()?)),
        _ => return None,
    };
    Some((format!("service {name} is not running"), format!("Service {name} is not running because {cause}.")))
}

pub fn node(report: &Report) -> Option<String> {
    report.node.as_ref().map(|node| escape(node.as_bytes()))
}

pub fn addresses(report: &Report) -> Vec<String> {
    report.service.definition.addresses.iter().map(ToString::to_string).collect()
}
