//! `lunfs doctor`: checks a volume's environment for common faults.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use inspect::doctor::{Finding, Verdict, examine};
use mounts::client::ResolvedSpec;

use super::{Command, Run};
use crate::output::{Format, Printer, escape};

/// The entry of this command in `COMMANDS`.
pub(crate) const COMMAND: Command = Command::new::<Doctor>("doctor");

/// Check network, disk, fencing, identities, clocks, fstab and kernel, and list the faults on record
///
/// The volume may be mounted on this host or not. The command changes nothing and contacts only the addresses that the
/// volume's nodes have published on the disk. It needs root. Run it on each host, because it sees only this host's
/// storage and kernel.
///
/// Each finding is ok, skipped, a warning or a problem. Warnings and problems come with a remedy. The exit status is 1
/// if there is a problem or the volume cannot be read, and 0 otherwise.
#[derive(Debug, Args)]
pub(crate) struct Doctor {
    /// Mount point or device
    spec: PathBuf,
    #[command(flatten)]
    format: Format,
}

impl Run for Doctor {
    fn run(self) -> anyhow::Result<ExitCode> {
        let (path, daemon) = match ResolvedSpec::find(&self.spec)? {
            ResolvedSpec::Mounted(daemon) => (daemon.device().to_owned(), Some(daemon)),
            ResolvedSpec::Device(path) => (path, None),
        };
        let findings = examine(&path, daemon.as_ref())?;
        let mut out = Printer::new(self.format);
        show(&mut out, &path, daemon.is_some(), &findings)?;
        let has_problem = findings.iter().any(|finding| finding.verdict == Verdict::Problem);
        out.complete(Ok(if has_problem { ExitCode::FAILURE } else { ExitCode::SUCCESS }))
    }
}

fn show(out: &mut Printer<impl Write>, path: &Path, is_mounted: bool, findings: &[Finding]) -> io::Result<()> {
    let count = |verdict| findings.iter().filter(|finding| finding.verdict == verdict).count();
    out.field("device", escape(path.as_os_str().as_encoded_bytes()))?;
    out.field("mounted_here", is_mounted)?;
    out.field("problems", count(Verdict::Problem))?;
    out.field("warnings", count(Verdict::Warning))?;
    if out.is_json() {
        out.table("findings", &[("result", 0), ("check", 0), ("detail", 0), ("remedy", 0), ("items", 0)])?;
        for Finding { check, verdict, detail, remedy, items, .. } in findings {
            out.row(&[&verdict.word(), check, detail, remedy, items])?;
        }
        return out.end();
    }
    let lines = findings.iter().flat_map(|Finding { check, verdict, detail, remedy, items, .. }| {
        let word = if remedy.is_some() { verdict.word().to_uppercase() } else { verdict.word().to_owned() };
        let rest = remedy.iter().chain(items).map(|line| format!("{:19}{line}", ""));
        std::iter::once(format!("{word:8} {check:9} {detail}")).chain(rest)
    });
    out.lines("findings", lines)
}
