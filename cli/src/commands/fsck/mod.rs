//! `fsck.lunfs`: parses the command line, and acts on the result of the check according to the mode.

pub(super) mod dispatch;
mod report;
mod terminal;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use ::fsck::report::Risk;
use ::fsck::undo::{self, UndoFile};
use ::fsck::{Plan, Volume};
use anyhow::bail;
use clap::Args;
use inspect::access::{Access, Busy, Target};

use self::report::{Outcome, Report};
use self::terminal::Terminal;
use super::{Command, Run};
use crate::output::Format;

/// The entry of this command in `COMMANDS`.
pub(crate) const COMMAND: Command = Command {
    called: &["fsck.lunfs"],
    status_usage: report::USAGE,
    status_failed: report::FAILED,
    ..Command::new::<Fsck>("fsck")
};

/// Check and repair a volume
///
/// The volume must be unmounted on every node; fsck.lunfs sees mounts on other machines from their heartbeats, and keeps
/// new mounts out while it works. It replays the journals, checks the volume, computes the whole repair in memory and
/// verifies it before it writes. On a terminal it lists the repairs and asks once; without a terminal or a mode option it
/// acts like -n. An interrupted repair is completed by the next run. Disconnected files go to /lost+found.
///
/// Exit status, as in fsck(8): 0 no errors, 1 errors corrected, 4 errors left uncorrected, 8 operational error,
/// 16 usage error, 32 cancelled.
#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub(crate) struct Fsck {
    /// Block device, image file, .vhdx file, UUID=... or LABEL=...
    #[arg(required_unless_present = "progress")]
    device: Option<PathBuf>,
    /// Change nothing; list the problems and the repairs that -y would make. Works on a mounted volume
    #[arg(short = 'n', group = "mode")]
    no: bool,
    /// Repair without questions if no data is at risk, for use at boot. Checks only if there is a sign of corruption or -f is
    /// given, and skips a mounted volume
    #[arg(short = 'p', visible_short_alias = 'a', group = "mode")]
    preen: bool,
    /// Make all repairs without questions
    #[arg(short = 'y', group = "mode")]
    yes: bool,
    /// Ask before repairing (the default)
    #[arg(short = 'r', hide = true, group = "mode")]
    _interactive: bool,
    /// With -p, check even without a sign of corruption; the other modes always check
    #[arg(short = 'f')]
    force: bool,
    /// Show a progress bar, or write progress lines to the file descriptor FD as e2fsck(8) does
    #[arg(short = 'C', value_name = "FD", num_args = 0..=1, default_missing_value = "0")]
    progress: Option<OsString>,
    /// List every problem and repair, including routine ones
    #[arg(short, long, conflicts_with = "quiet")]
    verbose: bool,
    /// Print nothing for a consistent volume, and otherwise only the result
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    format: Format,
    /// Save everything that the repair overwrites to FILE, which must not exist
    #[arg(long, value_name = "FILE", conflicts_with = "no")]
    undo: Option<PathBuf>,
    /// Undo the repair that saved FILE. Refused if the volume has changed since
    #[arg(long, value_name = "FILE", group = "mode", conflicts_with = "undo")]
    restore: Option<PathBuf>,
    /// Confirm that these nodes, which failed and cannot be fenced, are powered off
    #[arg(long, value_name = "NODE,...", value_delimiter = ',')]
    confirm_dead: Vec<String>,
    /// Recover a volume whose start was overwritten by accident, as by mkswap or pvcreate. The repair destroys the new
    /// content; deactivate that on every machine first
    #[arg(long, conflicts_with = "preen")]
    ignore_signature: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RepairMode {
    No,
    Preen,
    Yes,
    Ask,
}

impl Run for Fsck {
    fn run(mut self) -> anyhow::Result<ExitCode> {
        // The descriptor of -C is optional, so the word after it may be the device.
        let descriptor = self.progress.as_ref().and_then(|word| word.to_str()?.parse().ok());
        if descriptor.is_none() && self.device.is_none() {
            self.device = self.progress.replace("0".into()).map(PathBuf::from);
        } else if descriptor.is_none() && self.progress.is_some() {
            return Ok(report::usage("-C takes a file descriptor number"));
        }
        let Some(device) = self.device.clone() else { return Ok(report::usage("no device given")) };
        if self.undo.is_some() && self.mode() == RepairMode::No {
            return Ok(report::usage("without a terminal, --undo needs -y or -p"));
        }
        let shows_bar = self.progress.is_some() || !(self.quiet || self.format.json);
        let terminal = Terminal::new(&device, shows_bar, descriptor)?;
        let mut report = Report::new(&device, &self, &terminal);
        let target = Target::inspect(&device, self.ignore_signature);
        let outcome = target.and_then(|target| self.execute(target, &terminal, &mut report));
        Ok(report.finish(outcome))
    }
}

impl Fsck {
    fn mode(&self) -> RepairMode {
        match self {
            Self { preen: true, .. } => RepairMode::Preen,
            Self { yes: true, .. } => RepairMode::Yes,
            Self { no: false, .. } if Terminal::is_interactive() && !self.format.json => RepairMode::Ask,
            _ => RepairMode::No,
        }
    }

    fn execute(&self, target: Target, terminal: &Terminal, report: &mut Report<'_>) -> anyhow::Result<Outcome> {
        if self.mode() == RepairMode::No && self.restore.is_none() {
            return check_only(&target, self.ignore_signature, terminal, report);
        }
        self.change(target, terminal, report).or_else(|error| match error.downcast::<Busy>()? {
            busy if self.preen => Ok(Outcome::Skipped(format!("{busy}; not checked"))),
            busy => bail!("{busy}; {}", busy.remedy()),
        })
    }

    /// Gains exclusive use of the volume, and repairs or restores it.
    fn change(&self, target: Target, terminal: &Terminal, report: &mut Report<'_>) -> anyhow::Result<Outcome> {
        target.user().map_or(Ok(()), Err)?;
        if self.preen
            && let Some(outcome) = preen_shortcut(&target, self.force, terminal)?
        {
            return Ok(outcome);
        }
        if target.is_kernel_cluster() {
            report.notice("mounts of kernel GFS2 on other machines cannot be detected");
        }
        let target = target.claim()?;
        if let Some(file) = &self.restore {
            undo::restore(file, target.device())?;
            return Ok(Outcome::Restored);
        }
        let mut undo = self.undo.as_deref().map(|file| target.create_undo(file)).transpose()?;
        let access =
            target.exclude(&self.confirm_dead, |question| self.mode() == RepairMode::Ask && terminal.ask(question))?;
        self.repair(target.path(), &access, undo.as_mut(), terminal, report)
    }

    fn repair(
        &self,
        device: &std::path::Path,
        access: &Access<'_>,
        undo: Option<&mut UndoFile>,
        terminal: &Terminal,
        report: &mut Report<'_>,
    ) -> anyhow::Result<Outcome> {
        let mode = self.mode();
        let volume = Volume::open(Arc::clone(&access.device), terminal)?;
        let commit = |plan: Plan| -> anyhow::Result<()> {
            terminal.proceed()?;
            access.verify()?;
            if plan.actions().listed().iter().any(|action| action.kind == "reset-area") {
                block::private::restrict_image(device)?;
            }
            Ok(plan.commit(undo, terminal)?)
        };
        if mode == RepairMode::Preen && !self.force {
            let Some(reason) = volume.reason_to_check() else {
                let plan = volume.plan_replay();
                report.repairs(&plan, &volume);
                commit(plan)?;
                return Ok(Outcome::Replayed);
            };
            report.notice(&format!("{reason}; checking the whole volume"));
        }
        let check = volume.check(terminal)?;
        report.problems(&check, &volume);
        let mut plan = volume.plan(&check, terminal)?;
        if self.ignore_signature {
            plan.erase_signatures()?;
        }
        report.repairs(&plan, &volume);
        let safe = plan.actions().count(Risk::Safe);
        let review = plan.actions().count(Risk::Review);
        let is_corrupt = check.errors + safe + review > 0;
        if mode == RepairMode::Preen && (review > 0 || check.has_shared_blocks()) {
            return Ok(Outcome::Corrupt(
                "nothing was repaired, because the repair needs review; run fsck.lunfs without -p".to_owned(),
            ));
        }
        let warning = if review > 0 { " Those marked with ! may lose or change data." } else { "" };
        if mode == RepairMode::Ask && is_corrupt && !terminal.ask(&format!("Make these repairs?{warning}")) {
            terminal.proceed()?;
            return Ok(Outcome::Corrupt("nothing was repaired".to_owned()));
        }
        commit(plan)?;
        Ok(if is_corrupt { Outcome::Repaired } else { Outcome::Clean { is_written: true } })
    }
}

fn check_only(
    target: &Target,
    ignores_signature: bool,
    terminal: &Terminal,
    report: &mut Report<'_>,
) -> anyhow::Result<Outcome> {
    let user = target.user();
    if let Some(busy) = &user {
        report.notice(&format!("{busy}; the result may be stale, and changes in flight can look like corruption"));
    }
    let volume = Volume::open(Arc::clone(target.device()), terminal)?;
    let check = volume.check(terminal)?;
    report.problems(&check, &volume);
    let mut plan =
        if check.errors > 0 && user.is_none() { volume.plan(&check, terminal)? } else { volume.plan_replay() };
    if ignores_signature {
        plan.erase_signatures()?;
    }
    report.repairs(&plan, &volume);
    let remedy = match user {
        Some(_) => "unmount it on every node and check again",
        None if ignores_signature => "run fsck.lunfs -y --ignore-signature to repair it",
        None => "run fsck.lunfs -y to repair it",
    };
    Ok(if check.errors == 0 { Outcome::Clean { is_written: false } } else { Outcome::Corrupt(remedy.to_owned()) })
}

/// The outcome of -p, unless it has to write. At boot other machines mount the volume at the same time, and joining the
/// cluster for a repair would make their mounts fail.
fn preen_shortcut(target: &Target, force: bool, terminal: &Terminal) -> anyhow::Result<Option<Outcome>> {
    let volume = Volume::open(Arc::clone(target.device()), terminal)?;
    let is_dirty = !volume.replays().listed().is_empty();
    let message = if is_dirty && target.is_kernel_cluster() {
        "may be mounted by kernel GFS2; not checked"
    } else if force || volume.reason_to_check().is_some() {
        return Ok(None);
    } else if !is_dirty {
        "no corruption recorded; use -f to check anyway"
    } else if target.had_other_hosts() {
        "no corruption recorded; the next mount replays the journals"
    } else {
        return Ok(None);
    };
    Ok(Some(Outcome::Skipped(message.to_owned())))
}
