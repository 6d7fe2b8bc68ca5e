//! Looks for probable mistakes in an edit before it is stored.

use std::process::Command;

use anyhow::ensure;
use service::admin::Review;
use service::definition::Check;
use service::options::Spec;

/// Prints the warnings, and fails on an objection. With `force`, objections are warnings too.
///
/// `checked` are the services with a new check. `label` says where a service is defined.
pub(super) fn judge(
    reviews: Vec<(Option<String>, Review)>,
    checked: &[&Spec],
    label: &dyn Fn(&str) -> String,
    force: bool,
) -> anyhow::Result<()> {
    let (mut all_objections, mut all_warnings) = (Vec::new(), Vec::new());
    for (service, Review { mut objections, mut warnings, is_candidate }) in reviews {
        if let Some(spec) = checked.iter().find(|spec| Some(&spec.definition.name) == service.as_ref())
            && let Some(Ok(Check::Shell(command))) = spec.definition.check.as_deref().map(str::parse)
            && !spec.options.env.contains_key("PATH")
            && let Some(program) = missing_program(&command)
        {
            let findings = if is_candidate { &mut objections } else { &mut warnings };
            findings.push(format!("the program of the check, {program}, is not found on this host; correct --check"));
        }
        let label = service.as_deref().map(label).unwrap_or_default();
        all_objections.extend(objections.iter().map(|objection| format!("{label}{objection}")));
        all_warnings.extend(warnings.iter().map(|warning| format!("{label}{warning}")));
    }
    if force {
        all_warnings.append(&mut all_objections);
    }
    all_warnings.iter().for_each(|warning| warn(warning));
    ensure!(all_objections.is_empty(), "{}. Nothing was changed; --force overrides this", all_objections.join(". "));
    Ok(())
}

pub(super) fn warn(warning: &str) {
    eprintln!("lunfs service: warning: {warning}");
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
