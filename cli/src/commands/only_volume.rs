//! Lets a command line omit the mount point on a host that has only one lunfs mount.

use std::ffi::OsString;
use std::path::Path;

use clap::{Arg, ArgAction};

use super::monitor::source;

const SPEC: &str = "spec";

/// Adds the default to the help of each required mount point in `command`.
pub(super) fn describe(command: clap::Command) -> clap::Command {
    if command.get_name() == "mount" {
        return command;
    }
    let describe_spec = |argument: Arg| match argument.get_help().filter(|_| is_required_spec(&argument)) {
        Some(help) => argument.clone().help(format!("{help} [default: the only mounted volume]")),
        None => argument,
    };
    command.mut_args(describe_spec).mut_subcommands(describe)
}

fn is_required_spec(argument: &Arg) -> bool {
    argument.get_id() == SPEC && argument.is_required_set()
}

/// `arguments` with the only mounted volume, if they lack a mount point and are valid with it.
///
/// # Errors
/// The host has no mount or several, although the arguments need one.
pub(super) fn insert(lunfs: &clap::Command, arguments: &[OsString]) -> anyhow::Result<Option<Vec<OsString>>> {
    let Some((command, at)) = command_with_spec(lunfs, arguments) else { return Ok(None) };
    let (before, after) = arguments.split_at(at);
    let with = |spec: OsString| [before, &[spec], after].concat();
    let parse = |arguments: &[OsString]| lunfs.clone().try_get_matches_from(arguments);
    // The value of an option may be a path too, but it does not come first.
    let first = after.iter().find(|word| *word != "--json").filter(|word| !word.as_encoded_bytes().starts_with(b"-"));
    let is_omitted = match parse(arguments) {
        Err(error) => error.use_stderr() && !first.is_some_and(|word| is_path(&word.to_string_lossy())),
        // A list can take the place of the mount point. For any other command, that word is a mistyped mount point.
        Ok(_) => {
            let is_list = |it: &Arg| matches!(it.get_action(), ArgAction::Append) && !it.is_last_set();
            command.get_positionals().any(is_list)
                && first.is_some_and(|word| !is_path(&word.to_string_lossy()) && !Path::new(word).exists())
        }
    };
    if !is_omitted || parse(&with(SPEC.into())).is_err() {
        return Ok(None);
    }
    Ok(Some(with(source::daemon_of(None)?.mounted_on().into())))
}

/// The subcommand that needs a mount point, and the index of the argument after its name.
fn command_with_spec<'a>(lunfs: &'a clap::Command, arguments: &[OsString]) -> Option<(&'a clap::Command, usize)> {
    let mut command = lunfs;
    for (index, word) in arguments.iter().enumerate().skip(1) {
        command = command.find_subcommand(word).filter(|command| command.get_name() != "mount")?;
        if command.get_arguments().any(is_required_spec) {
            return Some((command, index + 1));
        }
    }
    None
}

fn is_path(word: &str) -> bool {
    let is_tag = word.split_once('=').is_some_and(|(tag, _)| tag.bytes().all(|letter| letter.is_ascii_uppercase()));
    is_tag || word.starts_with('.') || word.split('=').next().is_some_and(|name| name.contains('/'))
}
