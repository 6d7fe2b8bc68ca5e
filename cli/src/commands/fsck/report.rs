//! Prints problems, repairs and the result, as text or as one JSON object.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use ::fsck::report::{Action, Problem, Risk, Severity};
use ::fsck::{Check, Error, Plan, Volume};
use fs_core::check::report::Report as Totals;
use fs_core::types::addr::InodeNo;
use serde_json::{Value, json};

use super::terminal::Terminal;
use super::{Fsck, RepairMode};
use crate::output::{Printer, escape};

// The exit status bits of fsck(8).
const CORRECTED: u8 = 1;
const UNCORRECTED: u8 = 4;
pub(super) const FAILED: u8 = 8;
pub(super) const USAGE: u8 = 16;
pub(super) const CANCELLED: u8 = 32;

/// Without -v, most lines for one rule or one kind of repair. Repairs that affect data are always listed in full.
const LINES_MAX: u64 = 10;

type Paths = BTreeMap<InodeNo, Vec<Vec<u8>>>;

/// How a run ended.
pub(super) enum Outcome {
    /// Not checked, for this reason.
    Skipped(String),
    /// Not checked; the journals were replayed.
    Replayed,
    /// `is_written`: routine work, such as journal replay, has reached the disk.
    Clean {
        is_written: bool,
    },
    Repaired,
    /// Errors remain. The text gives the remedy.
    Corrupt(String),
    Restored,
}

pub(super) fn usage(problem: &str) -> ExitCode {
    eprintln!("fsck.lunfs: {problem}; see fsck.lunfs --help");
    ExitCode::from(USAGE)
}

fn describe(totals: &Totals) -> String {
    format!("{} inodes, {}/{} blocks", totals.inodes, totals.blocks_used + totals.inodes, totals.blocks_total)
}

pub(super) struct Report<'a> {
    device: String,
    options: &'a Fsck,
    terminal: &'a Terminal,
    /// Totals of the check, for the last line.
    totals: String,
    errors: u64,
    /// Repairs that affect data.
    reviews: u64,
    paths: Paths,
    fields: BTreeMap<&'static str, Value>,
}

impl<'a> Report<'a> {
    pub(super) fn new(device: &Path, options: &'a Fsck, terminal: &'a Terminal) -> Self {
        let fields = ["notices", "problems", "repairs"].map(|key| (key, json!([]))).into();
        let device = escape(device.as_os_str().as_encoded_bytes());
        Self { device, options, terminal, totals: String::new(), errors: 0, reviews: 0, paths: Paths::new(), fields }
    }

    /// A closed standard output must not stop a repair, so write errors are ignored.
    fn print(&self, line: &str) {
        if !self.options.format.json {
            self.terminal.clear();
            let _ = writeln!(io::stdout(), "{line}");
        }
    }

    pub(super) fn notice(&mut self, text: &str) {
        if let Some(Value::Array(notices)) = self.fields.get_mut("notices") {
            notices.push(text.into());
        }
        if !self.options.quiet {
            self.print(&format!("{}: {text}", self.device));
        }
    }

    pub(super) fn problems(&mut self, check: &Check, volume: &Volume) {
        let totals = &check.report;
        self.errors = check.errors;
        self.totals = describe(totals);
        let is_listed =
            |it: &&Problem| it.severity == Severity::Error || self.options.verbose || self.options.format.json;
        let problems: Vec<&Problem> = check.problems.iter().filter(is_listed).collect();
        self.find_paths(problems.iter().map(|problem| problem.inode), |inodes| volume.paths(inodes));
        let lines = problems.iter().map(|Problem { severity, rule, block, inode, name, message }| {
            let block = block.map(|block| format!("block {block}: ")).unwrap_or_default();
            let note = if *severity == Severity::Note { " (not an error)" } else { "" };
            (rule.as_str(), false, format!("  {}{block}{message}{note}", self.subject(*inode, name.as_deref())))
        });
        self.list("Problems:", lines, &check.counts);
        let rows = problems.iter().map(|Problem { severity, rule, block, inode, name, message }| {
            let severity = if *severity == Severity::Note { "note" } else { "error" };
            let path = self.path(*inode, name.as_deref());
let inode = inode.map(InodeNo::get);
            json!({ "severity": severity, "rule": rule, "block": block, "inode": inode, "path": path, "message": message })
        });
        let fields = [
            ("problems", rows.collect()),
            ("errors", check.errors.into()),
            ("notes", check.notes.into()),
            ("inodes", totals.inodes.into()),
            ("blocks_used", (totals.blocks_used + totals.inodes).into()),
            ("blocks", totals.blocks_total.into()),
        ];
        self.fields.extend(fields);
    }

    pub(super) fn repairs(&mut self, plan: &Plan, volume: &Volume) {
        let actions = plan.actions().listed();
        if let Some(totals) = plan.totals.as_ref().filter(|_| self.options.mode() != RepairMode::No) {
            self.totals = describe(totals);
        }
        self.reviews = plan.actions().count(Risk::Review);
        let lists_all = self.errors > 0 || self.options.verbose || self.options.format.json;
        let is_listed = |it: &&Action| lists_all || it.risk != Risk::Routine || volume.replays().listed().contains(it);
        let actions: Vec<&Action> = actions.iter().filter(is_listed).collect();
        // An orphan has no path, and a search for one would read every directory.
        let inodes = actions.iter().filter(|action| action.kind != "free-orphan").map(|action| action.inode);
        self.find_paths(inodes, |inodes| plan.paths(inodes));
        let lines = actions.iter().map(|Action { risk, kind, inode, name, message }| {
            let mark = if *risk == Risk::Review { '!' } else { ' ' };
            (*kind, *risk == Risk::Review, format!("{mark} {}{message}", self.subject(*inode, name.as_deref())))
        });
        self.list(if self.options.yes { "Repairs:" } else { "Planned repairs:" }, lines, &BTreeMap::new());
        let rows = actions.iter().map(|Action { risk, kind, inode, name, message }| {
            let risk = match risk {
                Risk::Routine => "routine",
                Risk::Safe => "safe",
                Risk::Review => "review",
            };
            let path = self.path(*inode, name.as_deref());
            let inode = inode.map(InodeNo::get);
            json!({ "risk": risk, "kind": kind, "inode": inode, "path": path, "message": message })
        });
        let rows = rows.collect();
        self.fields.insert("repairs", rows);
    }

    fn find_paths(
        &mut self,
        inodes: impl Iterator<Item = Option<InodeNo>>,
        find: impl FnOnce(&BTreeSet<InodeNo>) -> Paths,
    ) {
        let inodes: BTreeSet<InodeNo> = inodes.flatten().collect();
        if !inodes.is_empty() && (self.options.format.json || !self.options.quiet) {
            self.paths.extend(find(&inodes));
        }
    }

    fn path(&self, inode: Option<InodeNo>, name: Option<&[u8]>) -> Option<String> {
        let path = self.paths.get(&inode?)?.first()?;
        let parent = path.strip_suffix(b"/").unwrap_or(path);
        Some(escape(&name.map_or_else(|| path.clone(), |name| [parent, b"/", name].concat())))
    }

    /// The start of a line about this inode or entry.
    fn subject(&self, inode: Option<InodeNo>, name: Option<&[u8]>) -> String {
        match (self.path(inode, name), inode, name) {
            (Some(path), ..) => format!("{path}: "),
            (None, Some(inode), Some(name)) => format!("entry {} of inode {inode}: ", escape(name)),
            (None, Some(inode), None) => format!("inode {inode}: "),
            (None, None, _) => String::new(),
        }
    }

    /// Prints `lines` of kind, importance and text. `counts` has the true number of a kind if `lines` is incomplete.
    fn list<'k>(
        &self,
        heading: &str,
        lines: impl Iterator<Item = (&'k str, bool, String)>,
        counts: &BTreeMap<String, u64>,
    ) {
        if self.options.quiet {
            return;
        }
        let mut kinds: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
        for (kind, is_important, text) in lines {
            if kinds.is_empty() {
                self.print(heading);
            }
            let (shown, seen) = kinds.entry(kind).or_default();
            *seen += 1;
            if is_important || self.options.verbose || *shown < LINES_MAX {
                *shown += 1;
                self.print(&text);
            }
        }
        for (kind, (shown, seen)) in kinds {
            let more = counts.get(kind).map_or(seen, |count| seen.max(*count)) - shown;
            if more > 0 {
                self.print(&format!("  and {more} more like this ({kind})"));
            }
        }
    }

    /// Prints the result, and returns the exit status.
    pub(super) fn finish(self, outcome: anyhow::Result<Outcome>) -> ExitCode {
        let Self { errors, reviews, totals, .. } = &self;
        let is_written = matches!(
            outcome,
            Ok(Outcome::Replayed | Outcome::Clean { is_written: true } | Outcome::Repaired | Outcome::Restored)
        );
        let (status, result, message) = match &outcome {
            Ok(Outcome::Skipped(reason)) => (0, "skipped", reason.clone()),
            Ok(Outcome::Replayed) => (0, "replayed", "journals replayed; no corruption recorded".to_owned()),
            Ok(Outcome::Clean { .. }) => (0, "clean", format!("clean, {totals}")),
            Ok(Outcome::Restored) => (0, "restored", "restored to its state before the repair".to_owned()),
            Ok(Outcome::Repaired) if *reviews == 0 => {
                (CORRECTED, "repaired", "repaired; no file was affected".to_owned())
            }
            Ok(Outcome::Repaired) => {
                (CORRECTED, "repaired", format!("repaired; review the {reviews} repair(s) marked with !"))
            }
            Ok(Outcome::Corrupt(remedy)) => (UNCORRECTED, "corrupt", format!("corrupt, {errors} error(s); {remedy}")),
            Err(error) => match error.downcast_ref() {
                Some(Error::Undecided(_)) => (UNCORRECTED, "corrupt", format!("{error:#}")),
                Some(Error::Cancelled) => (CANCELLED, "cancelled", "cancelled; nothing was repaired".to_owned()),
                _ => (FAILED, "failed", format!("{error:#}")),
            },
        };
        self.terminal.clear();
        let named =
            if message.starts_with(&self.device) { message.clone() } else { format!("{}: {message}", self.device) };
        if outcome.is_err() {
            eprintln!("fsck.lunfs: {named}");
        } else if !self.options.quiet || status != 0 {
            self.print(&named);
        }
        if self.options.format.json {
            let summary = [("device", self.device.into()), ("result", result.into()), ("written", is_written.into())];
            let text =
                [(if outcome.is_err() { "error" } else { "message" }, message.into()), ("exit_status", status.into())];
            let mut out = Printer::new(self.options.format);
            let printed = summary
                .into_iter()
                .chain(text)
                .chain(self.fields)
                .try_for_each(|(key, value): (_, Value)| out.field(key, value));
            // The exit status describes the volume, whether or not the report could be printed.
            let _ = out.complete(printed.map(|()| ExitCode::SUCCESS).map_err(Into::into));
        }
        ExitCode::from(status)
    }
}
