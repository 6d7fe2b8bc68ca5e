//! Prints the state of services, for `lunfs service` and `lunfs status`.

use std::io::{self, Write};

pub(crate) use inspect::health::services::maintenance_warnings;
pub(super) use inspect::health::services::{addresses, describe, failures, find, node, problem, problems, shown_state};
use mounts::client::Daemon;
use serde_json::Value;
use service::admin::Item;
use service::definition::Program;
use service::status::Phase;
use support::units::duration;

use crate::output::{Printer, Show, Worded, escape};

/// The mount point, for the commands in messages.
pub(crate) fn mount_point(daemon: &Daemon) -> String {
    support::shell::word(daemon.mounted_on())
}

/// Prints each service with its state, owner and addresses.
pub(crate) fn show_owners(out: &mut Printer<impl Write>, items: &[Item]) -> io::Result<()> {
    let row = |item @ Item { report, .. }: &Item| {
        let name = report.service.definition.name.as_str();
        vec![name.into(), shown_state(item).into(), node(report).into(), addresses(report).into()]
    };
    let rows: Vec<Vec<Value>> = items.iter().map(row).collect();
    out.fitted_table("services", &[out.name("name", "service"), "state", "node", "addresses"], &rows)
}

/// Also prints the definitions. The daemon reports the program and the check only to root.
pub(super) fn show_definitions(out: &mut Printer<impl Write>, items: &[Item]) -> io::Result<()> {
    if out.is_json() {
        out.section("services")?;
    } else if items.is_empty() {
        out.field("services", "none")?;
    }
    for item @ Item { report, options, .. } in items {
        let definition = &report.service.definition;
        let name = &definition.name;
        out.headed_section(name, name)?;
        out.field("state", shown_state(item))?;
        out.field_if("ready", item.is_unmanaged.then_some(report.phase == Phase::Running))?;
        out.field("node", node(report))?;
        out.field("addresses", list(&addresses(report), "none"))?;
        out.field("nodes", list(&definition.nodes, "all"))?;
        out.field_if("moved_to", report.service.moved_to.clone())?;
        out.field("failback", definition.failback)?;
        out.field_if("after", (!options.after.is_empty()).then_some(list(&options.after, "")))?;
        out.field_if("check", definition.check.as_deref().map(text))?;
        match &definition.program {
            Program::Unit(unit) => out.field("unit", unit.as_str())?,
            Program::Command(words) if words.is_empty() => {}
            Program::Command(words) => out.field("command", list(words, ""))?,
        }
        out.field_if("user", options.user.as_deref().map(text))?;
        let env: Vec<String> = options.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
        out.field_if("env", (!env.is_empty()).then_some(list(&env, "")))?;
        for (key, label, millis) in [
            ("start_timeout_ms", "start timeout", options.start_timeout_ms),
            ("stop_timeout_ms", "stop timeout", options.stop_timeout_ms),
            ("check_interval_ms", "check interval", options.check_interval_ms),
            ("failback_delay_ms", "failback delay", options.failback_delay_ms),
        ] {
            out.field_if(out.name(key, label), millis.map(|millis| Worded(millis, duration::format_ms(millis))))?;
        }
        out.end()?;
    }
    if out.is_json() {
        out.end()?;
    }
    Ok(())
}

/// Verbatim in JSON, and with control characters escaped in text.
fn text(text: &str) -> impl Show {
    Worded(text, escape(text.as_bytes()))
}

/// An array in JSON. In text, words that are empty or contain spaces are quoted.
fn list(words: &[String], if_empty: &str) -> impl Show {
    let quote = |word: &String| {
        let text = escape(word.as_bytes());
        if word.is_empty() || word.contains(' ') { format!("'{text}'") } else { text }
    };
    let quoted: Vec<String> = words.iter().map(quote).collect();
    Worded(words, if words.is_empty() { if_empty.to_owned() } else { quoted.join(" ") })
}
