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

use crate::output::{Printer, Show, escape};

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
        out.field("addresses", Words { words: &addresses(report), if_empty: "none" })?;
        out.field("nodes", Words { words: &definition.nodes, if_empty: "all" })?;
        out.field_if("moved_to", report.service.moved_to.clone())?;
        out.field("failback", definition.failback)?;
        out.field_if("after", (!options.after.is_empty()).then_some(Words { words: &options.after, if_empty: "" }))?;
        out.field_if("check", definition.check.as_deref().map(Text))?;
        match &definition.program {
            Program::Unit(unit) => out.field("unit", unit.as_str())?,
            Program::Command(words) if words.is_empty() => {}
            Program::Command(words) => out.field("command", Words { words, if_empty: "" })?,
        }
        out.field_if("user", options.user.as_deref().map(Text))?;
        let env: Vec<String> = options.env.iter().map(|(name, value)| format!("{name}={value}")).collect();
        out.field_if("env", (!env.is_empty()).then_some(Words { words: &env, if_empty: "" }))?;
        for (key, label, millis) in [
            ("start_timeout_ms", "start timeout", options.start_timeout_ms),
            ("stop_timeout_ms", "stop timeout", options.stop_timeout_ms),
            ("check_interval_ms", "check interval", options.check_interval_ms),
            ("failback_delay_ms", "failback delay", options.failback_delay_ms),
        ] {
            out.field_if(out.name(key, label), millis.map(Millis))?;
        }
        out.end()?;
    }
    if out.is_json() {
        out.end()?;
    }
    Ok(())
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

/// A number in JSON, and a duration with its unit in text.
struct Millis(u64);

impl Show for Millis {
    fn value(&self) -> Value {
        self.0.into()
    }
    fn text(&self) -> String {
        duration::format_ms(self.0)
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
