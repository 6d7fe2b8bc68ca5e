//! `lunfs doctor`: checks a volume's environment for common faults.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use daemon::system::options::Options;
use inspect::doctor::{Finding, Verdict, examine, examine_host};
use monitor::Part;
use mounts::client::ResolvedSpec;
use node::error::one_line;

use super::Run;
use super::monitor::companion;
use crate::host_volumes;
use crate::output::{Format, Printer, escape};
use crate::wrapping::fill;

/// The printer indents a finding by up to two levels: below its volume, and below the word `findings`.
const FINDINGS_INDENT: usize = 4;

/// Check nodes, services, network, disk, fencing, identities, clocks, fstab and kernel, and list the faults on record
///
/// The volume may be mounted on this host or not. The command changes nothing and contacts only the addresses that the
/// volume's nodes have published on the disk. It needs root. Run it on each host, because it sees only this host's
/// storage and kernel.
///
/// Each finding is ok, skipped, a warning or a problem. Warnings and problems come with a remedy. The exit status is 1
/// if there is a problem or the volume cannot be read, and 0 otherwise.
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Mount point or device [default: each volume that is mounted on this host or listed in fstab]
    spec: Option<PathBuf>,
    #[command(flatten)]
    format: Format,
}

impl Run for Doctor {
    fn run(self) -> anyhow::Result<ExitCode> {
        let mut out = Printer::new(self.format);
        let is_well = match &self.spec {
            Some(spec) => check_volume(&mut out, spec)?,
            None => check_all(&mut out)?,
        };
        out.complete(Ok(if is_well { ExitCode::SUCCESS } else { ExitCode::FAILURE }))
    }
}

/// Returns whether the volume has no problem.
fn check_volume(out: &mut Printer, spec: &Path) -> anyhow::Result<bool> {
    let (path, daemon) = match ResolvedSpec::find(spec)? {
        ResolvedSpec::Mounted(daemon) => (daemon.device().to_owned(), Some(daemon)),
        ResolvedSpec::Device(path) => (path, None),
    };
    let mut findings = examine(&path, daemon.as_ref(), judge_options)?;
    let differences = daemon.as_ref().map(super::settings::fstab_differences).unwrap_or_default();
    if !differences.is_empty() {
        let detail = format!("The next mount would have {}.", differences.join(", and "));
        let remedy = "Correct the line, or run mount -o remount. It keeps options that the line omits, so add noservices, \
                      nometrics or the default value.";
        findings.push(Finding::warning("fstab", detail, remedy));
    }
    out.field("device", escape(path.as_os_str().as_encoded_bytes()))?;
    out.field("mounted_here", daemon.is_some())?;
    Ok(show(out, &findings)?)
}

/// As [`check_volume`], for each volume of this host. Without any, it checks only the host.
fn check_all(out: &mut Printer) -> anyhow::Result<bool> {
    let specs = host_volumes::all();
    if specs.is_empty() {
        eprintln!("lunfs doctor: no volume is mounted or listed in fstab; to check a disk too, name its device");
        return Ok(show(out, &examine_host())?);
    }
    if out.is_json() {
        out.section("volumes")?;
    }
    let mut is_well = true;
    for spec in &specs {
        let name = escape(spec.as_os_str().as_encoded_bytes());
        out.headed_section(&name, &format!("{name}:"))?;
        is_well &= check_volume(out, spec).or_else(|error| out.field("error", format!("{error:#}")).map(|()| false))?;
        if mounts::dead::failing().iter().any(|mount| mount.point == *spec) {
            out.field("mount", "it has no daemon; see 'lunfs status'")?;
            is_well = false;
        }
        out.end()?;
    }
    Ok(is_well)
}

/// Makes the checks of a mount that need only its options.
fn judge_options(options: &str) -> Result<Option<String>, String> {
    let parsed = Options::parse(&[options], false).and_then(|parsed| parsed.check_single().map(|()| parsed));
    let parsed = parsed.map_err(|error| one_line(&error))?;
    companion::token_of(&parsed).map_err(|error| format!("{error:#}"))?;
    Ok(parsed.warning())
}

/// Returns whether there is no problem.
fn show(out: &mut Printer, findings: &[Finding]) -> io::Result<bool> {
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count();
    let is_well = count(Verdict::Problem) == 0;
    out.field("problems", count(Verdict::Problem))?;
    out.field("warnings", count(Verdict::Warning))?;
    if out.is_json() {
        out.table("findings", &[("result", 0), ("check", 0), ("detail", 0), ("remedy", 0), ("items", 0)])?;
        for Finding { check, verdict, detail, remedy, items, .. } in findings {
            out.row(&[&verdict.word(), check, detail, remedy, items])?;
        }
        return out.end().map(|()| is_well);
    }
    // A file or a pipe gets each text in one line.
    let screen = rustix::termios::tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_col > 0);
    let columns = screen.map(|size| usize::from(size.ws_col).saturating_sub(FINDINGS_INDENT));
    out.lines("findings", findings.iter().flat_map(|finding| lines_of(finding, columns))).map(|()| is_well)
}

/// Lays a finding out in `columns`, if given. A command then gets an unbroken line, so that it can be copied.
fn lines_of(finding: &Finding, columns: Option<usize>) -> Vec<String> {
    let Finding { check, verdict, detail, remedy, items, .. } = finding;
    let word = if remedy.is_some() { verdict.word().to_uppercase() } else { verdict.word().to_owned() };
    let heading = format!("{word:8} {check:9} ");
    let indent = " ".repeat(heading.len());
    let mut lines = Vec::new();
    let mut start = &heading;
    for text in std::iter::once(detail).chain(remedy).chain(items) {
        let parts = if columns.is_some() { Part::all(text) } else { vec![Part::Prose(text.clone())] };
        for part in parts {
            match part {
                Part::Command(command) => lines.push(format!("{start}  {command}")),
                Part::Prose(prose) => {
                    fill(&mut lines, format!("{start}{prose}"), &indent, columns.unwrap_or(usize::MAX))
                }
            }
            start = &indent;
        }
    }
    lines
}
