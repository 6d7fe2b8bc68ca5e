//! Looks for probable mistakes in a definition before `lunfs service add` stores it.

use std::process::Command;

use anyhow::{Context, ensure};
use fuse_mount::control::client::Daemon;
use fuse_mount::control::{ExtendedCommand, ServiceRequest};
use service::admin::Review;
use service::definition::{Check, Definition};

use super::report;

/// Prints the warnings, and fails on an objection. With `force`, objections are warnings too.
pub(super) fn run(daemon: &Daemon, definition: &Definition, force: bool) -> anyhow::Result<()> {
    let request = ServiceRequest::Review(definition.clone());
    let reply = daemon.call_extended(ExtendedCommand::Service { request }).map_err(report::explain)?;
    let Review { mut objections, mut warnings, is_candidate } =
        serde_json::from_value(reply).context("cannot parse the reply of the daemon")?;
    if let Some(Ok(Check::Shell(command))) = definition.check.as_deref().map(str::parse)
        && let Some(program) = missing_program(&command)
    {
        let findings = if is_candidate { &mut objections } else { &mut warnings };
        findings.push(format!("the program of the check, {program}, is not found on this host; correct --check"));
    }
    if force {
        warnings.append(&mut objections);
    }
    warnings.iter().for_each(|warning| eprintln!("lunfs service: warning: {warning}"));
    ensure!(objections.is_empty(), "{}. Nothing was changed; --force adds the service anyway", objections.join(". "));
    Ok(())
}

/// The first word of a shell command, if it is a plain name that the shell of a service would not find.
fn missing_program(command: &str) -> Option<&str> {
    let is_plain = |word: &&str| word.chars().all(|it| it.is_ascii_alphanumeric() || "-_./:".contains(it));
    let program = command.split_whitespace().next().filter(is_plain)?;
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"command -v -- "$0""#, program]).env("PATH", service::search_path()).current_dir("/");
    shell.output().is_ok_and(|found| !found.status.success()).then_some(program)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_first_word_is_looked_up() {
        for command in ["sh -c x", "/bin/sh", "if true; then :; fi", "! x", "A=b x", "$LUNFS_MOUNT/x", "cd /"] {
            assert_eq!(missing_program(command), None, "{command}");
        }
        for program in ["crul-missing", "/nonexistent/check", "localhost:80"] {
            assert_eq!(missing_program(&format!("{program} -f")), Some(program));
        }
    }
}
