//! Fetches and prints the state of services, for `lunfs service` and `lunfs status`.

use std::io::{self, Write};

use fuse_mount::control::client::{ControlError, Daemon};
use fuse_mount::control::{ExtendedCommand, ServiceRequest};
use serde_json::Value;
use service::admin::{Failure, Report};
use service::definition::Program;
use service::status::Phase;

use crate::output::{Printer, Show, escape};

pub(crate) fn fetch(daemon: &Daemon) -> Result<Vec<Report>, ControlError> {
    serde_json::from_value(daemon.call_extended(ExtendedCommand::Service { request: ServiceRequest::List })?)
        .map_err(|error| ControlError::Foreign { device: daemon.device().to_owned(), problem: error.to_string() })
}

pub(super) fn explain(error: ControlError) -> anyhow::Error {
    if error.is_unknown_command() {
        return anyhow::anyhow!(
            "the daemon of this mount is too old for services; unmount the volume and mount it again"
        );
    }
    error.into()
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

pub(super) fn describe(Failure { node, cause, detail }: &Failure) -> String {
    let cause = cause.map_or_else(|| "unknown cause".to_owned(), |cause| cause.to_string());
    let detail = detail.as_ref().map_or_else(String::new, |detail| format!(" ({detail})"));
    format!("on {}, {cause}{detail}", escape(node.as_bytes()))
}

/// The nodes that have given up, with the causes.
pub(super) fn failures(report: &Report) -> String {
    let failures: Vec<String> = report.failures.iter().map(describe).collect();
    if failures.is_empty() { "the node is not available".to_owned() } else { failures.join("; ") }
}

/// A summary, and the cause with its remedy. `place` is the mount point.
pub(crate) fn problem(report: &Report, place: &str) -> Option<(String, String)> {
    let name = &report.service.definition.name;
    if !report.service.enabled {
        return None;
    }
    if is_unknown(report) {
        let detail = format!(
            "The state of service {name} is unknown, because there is no reply from {}. If its owner has failed, the \
             next node starts it after the eviction.",
            escape(report.unresponsive.join(", ").as_bytes())
        );
        return Some((format!("the state of service {name} is unknown"), detail));
    }
    if !report.failures.is_empty() {
        let summary = if report.phase == Phase::Failed { "has failed" } else { "has failed on some nodes" };
        let detail = format!(
            "Service {name} {summary}: {}. The log of each node has details. Fix the cause, then run: lunfs service \
             enable {place} {name}",
            failures(report)
        );
        return Some((format!("service {name} {summary}"), detail));
    }
    let cause = match (report.phase, &report.target) {
        (Phase::Standby, None) => "none of its nodes is available. Mount the volume with -o services on one of them",
        (Phase::Waiting, _) => "its previous owner has not released it or has not been fenced yet",
        _ => return None,
    };
    Some((format!("service {name} is not running"), format!("Service {name} is not running because {cause}.")))
}

/// Prints each service with its state, owner and addresses.
pub(crate) fn show_owners(out: &mut Printer<impl Write>, reports: &[Report]) -> io::Result<()> {
    out.table("services", &[(out.name("name", "service"), 16), ("state", 10), ("node", 16), ("addresses", 8)])?;
    for report in reports {
        out.row(&[&report.service.definition.name, &state(report), &node(report), &addresses(report)])?;
    }
    out.end()
}

/// Also prints the definitions. The daemon reports the program and the check only to root.
pub(super) fn show_definitions(out: &mut Printer<impl Write>, reports: &[Report]) -> io::Result<()> {
    if out.is_json() {
        out.section("services")?;
    } else if reports.is_empty() {
        out.field("services", "none")?;
    }
    for report in reports {
        let definition = &report.service.definition;
        let name = &definition.name;
        out.headed_section(name, name)?;
        out.field("state", state(report))?;
        out.field("node", node(report))?;
        out.field("addresses", Words { words: &addresses(report), if_empty: "none" })?;
        out.field("nodes", Words { words: &definition.nodes, if_empty: "all" })?;
        out.field_if("moved_to", report.service.moved_to.clone())?;
        out.field("failback", definition.failback)?;
        out.field_if("check", definition.check.as_deref().map(Text))?;
        match &definition.program {
            Program::Unit(unit) => out.field("unit", unit.as_str())?,
            Program::Command(words) if words.is_empty() => {}
            Program::Command(words) => out.field("command", Words { words, if_empty: "" })?,
        }
        out.end()?;
    }
    if out.is_json() {
        out.end()?;
    }
    Ok(())
}

pub(crate) fn node(report: &Report) -> Option<String> {
    report.node.as_ref().map(|node| escape(node.as_bytes()))
}

pub(crate) fn addresses(report: &Report) -> Vec<String> {
    report.service.definition.addresses.iter().map(ToString::to_string).collect()
}

/// Verbatim in JSON, and with control characters escaped in text.
struct Text<'a>(&'a str);

impl Show for Text<'_> {
    fn value(&self) -> Value {
        self.0.into()
    }
    fn text(&self) -> String {
        escape(self.0.as_bytes())
    }
}

/// An array in JSON. In text, words that are empty or contain spaces are quoted.
struct Words<'a> {
    words: &'a [String],
    if_empty: &'a str,
}

impl Show for Words<'_> {
    fn value(&self) -> Value {
        self.words.into()
    }
    fn text(&self) -> String {
        let quote = |word: &String| {
            let text = Text(word).text();
            if word.is_empty() || word.contains(' ') { format!("'{text}'") } else { text }
        };
        let words: Vec<String> = self.words.iter().map(quote).collect();
        if words.is_empty() { self.if_empty.to_owned() } else { words.join(" ") }
    }
}
