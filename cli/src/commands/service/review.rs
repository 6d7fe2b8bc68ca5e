//! Looks for probable mistakes in an edit before it is stored.

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use service::admin::Review;
use service::definition::{Check, Program};
use service::options::Spec;
use service::supervisor::check_user;

use crate::output::escape;

/// Prints the warnings, and fails on an objection. With `force`, objections are warnings too.
///
/// `checked` are the services with a new program, user or check. `label` says where a service is defined.
pub(super) fn enforce(
    reviews: Vec<(Option<String>, Review)>,
    checked: &[&Spec],
    label: &dyn Fn(&str) -> String,
    force: bool,
) -> anyhow::Result<()> {
    let mut all_objections = Vec::new();
    let mut all_warnings = Vec::new();
    for (service, Review { mut objections, mut warnings, is_candidate }) in reviews {
        if let Some(spec) = checked.iter().find(|spec| Some(&spec.definition.name) == service.as_ref()) {
            let findings = if is_candidate { &mut objections } else { &mut warnings };
            findings.extend(missing_on_host(spec));
        }
        let label = service.as_deref().map(label).unwrap_or_default();
        all_objections.extend(objections.iter().map(|objection| format!("{label}{objection}")));
        all_warnings.extend(warnings.iter().map(|warning| format!("{label}{warning}")));
    }
    if force {
        all_warnings.append(&mut all_objections);
    }
    for warning in &all_warnings {
        warn(warning);
    }
    ensure!(all_objections.is_empty(), "{}. Nothing was changed; --force overrides this", all_objections.join(". "));
    Ok(())
}

pub(super) fn warn(warning: &str) {
    eprintln!("lunfs service: warning: {}", crate::output::printable(warning));
}

fn missing_on_host(Spec { definition, options, .. }: &Spec) -> Vec<String> {
    let mut missing = Vec::from_iter(options.user.iter().filter_map(|user| Some(check_user(user).err()?.to_string())));
    let path = options.env.get("PATH").map_or_else(|| service::search_path().into(), OsString::from);
    match &definition.program {
        Program::Command(words) => {
            missing.extend(words.first().filter(|word| !is_program(word, &path)).map(|word| {
                let is_for_shell = word.contains([' ', '=', '~']);
                let hint = if is_for_shell {
                    "; no shell runs it, so give its path, its arguments and env separately"
                } else {
                    ""
                };
                format!(
                    "the program '{}' is not found on this host, or is not executable{hint}",
                    escape(word.as_bytes())
                )
            }));
        }
        Program::Unit(unit) => {
            let state = Command::new("systemctl").args(["show", "--property=LoadState", "--", unit]).output();
            let is_unknown = state.is_ok_and(|state| state.stdout.trim_ascii() == b"LoadState=not-found");
            missing.extend(is_unknown.then(|| format!("unit {unit} is not found on this host")));
        }
    }
    if let Some(Ok(Check::Shell(command))) = definition.check.as_deref().map(str::parse)
        && !options.env.contains_key("PATH")
        && let Some(program) = missing_program(&command)
    {
        missing.push(format!("the program of the check, {program}, is not found on this host; correct --check"));
    }
    missing
}

/// Searches as execvp(3) does in the root directory.
fn is_program(word: &str, path: &OsStr) -> bool {
    let mut directories = std::env::split_paths(if word.contains('/') { "/".as_ref() } else { path });
    directories
        .any(|it| Path::new("/").join(it).join(word).metadata().is_ok_and(|it| it.is_file() && it.mode() & 0o111 != 0))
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
