//! Lists the commands, and finds and runs the one that the command line names.
//!
//! Invariants
//! * A command is one module that implements [`Run`], and is listed only in [`COMMANDS`].
//! * A command returns its exit status or an error. This module prints the error as one line that starts with the name
//!   that the user typed.

mod adopt;
mod clear;
mod completion;
mod csi;
mod debug;
mod demo;
mod df;
mod doctor;
mod events;
mod evict;
mod fence;
mod forget;
mod freeze;
mod fsck;
mod grow;
mod image;
mod install;
mod journals;
mod key;
mod label;
mod locks;
mod man;
mod mkfs;
mod monitor;
mod mount;
mod only_volume;
mod quota;
mod release;
mod report;
mod restart;
mod scrub;
mod service;
mod settings;
mod standby;
mod status;
mod sync;
mod thaw;
mod top;
mod trim;
mod umount;
mod uuid;
mod version;

use std::ffi::OsString;
use std::io;
use std::path::Path;
use std::process::ExitCode;

use clap::ArgMatches;

/// Every command, in the order in which help lists them.
pub(crate) const COMMANDS: &[Command] = &[
    mkfs::COMMAND,
    mount::COMMAND,
    umount::COMMAND,
    Command::new::<restart::Restart>("restart"),
    fsck::COMMAND,
    Command::new::<scrub::Scrub>("scrub"),
    Command::new::<status::Status>("status"),
    Command::new::<clear::Clear>("clear"),
    Command::new::<doctor::Doctor>("doctor"),
    Command::new::<top::Top>("top"),
    Command::new::<locks::LocksCommand>("locks"),
    Command::new::<events::Events>("events"),
    Command::new::<report::Report>("report"),
    Command::new::<monitor::Monitor>("monitor"),
    Command::new::<settings::Get>("get"),
    Command::new::<settings::Set>("set"),
    Command::new::<fence::Fence>("fence"),
    Command::new::<evict::Evict>("evict"),
    Command::new::<forget::Forget>("forget"),
    Command::new::<key::KeyCommand>("key"),
    Command::new::<service::Service>("service"),
    Command::new::<standby::Standby>("standby"),
    Command::new::<standby::Unstandby>("unstandby"),
    Command::new::<quota::QuotaCommand>("quota"),
    Command::new::<csi::Csi>("csi"),
    Command::new::<install::Install>("install"),
    Command::new::<label::Label>("label"),
    Command::new::<uuid::UuidCommand>("uuid"),
    Command::new::<journals::JournalsCommand>("journals"),
    Command::new::<grow::Grow>("grow"),
    Command::new::<adopt::Adopt>("adopt"),
    Command::new::<release::Release>("release"),
    Command::new::<trim::Trim>("trim"),
    Command::new::<df::Df>("df"),
    Command::new::<sync::SyncVolume>("sync"),
    Command::new::<freeze::Freeze>("freeze"),
    Command::new::<thaw::Thaw>("thaw"),
    Command::new::<demo::Demo>("demo"),
    Command::new::<debug::Debug>("debug"),
    Command::new::<image::Image>("image"),
    Command::new::<version::Version>("version"),
    Command::new::<completion::Completion>("completion"),
    Command::new::<man::Man>("man"),
];

/// One command.
pub(crate) struct Command {
    /// The subcommand name, which follows `lunfs`.
    pub(crate) name: &'static str,
    /// Names of the executable that select this command. Messages and manual pages use the first one.
    pub(crate) called: &'static [&'static str],
    /// Exit status for a usage error.
    pub(crate) status_usage: u8,
    /// Exit status for an error that `run` returns.
    pub(crate) status_failed: u8,
    /// Adds description and arguments to a command that has only a name.
    pub(crate) arguments: fn(clap::Command) -> clap::Command,
    /// Runs the command.
    pub(crate) run: fn(&ArgMatches) -> anyhow::Result<ExitCode>,
}

/// The parsed arguments of a command, with the method that runs it.
pub(crate) trait Run: clap::Args {
    /// Runs the command, and returns the exit status.
    fn run(self) -> anyhow::Result<ExitCode>;
}

impl Command {
    /// A command whose arguments are `A`, with the usual exit statuses: 2 for a usage error, 1 for a failure.
    pub(crate) const fn new<A: Run>(name: &'static str) -> Self {
        Self {
            name,
            called: &[],
            status_usage: 2,
            status_failed: 1,
            arguments: A::augment_args,
            run: |matches| A::from_arg_matches(matches)?.run(),
        }
    }

    /// The description of the command under `name`.
    pub(crate) fn clap(&self, name: &'static str) -> clap::Command {
        let version = env!("CARGO_PKG_VERSION");
        let command = only_volume::describe((self.arguments)(clap::Command::new(name)));
        command.version(version).disable_version_flag(self.called.is_empty())
    }
}

/// The description of `lunfs` with all its commands.
pub(crate) fn lunfs() -> clap::Command {
    clap::Command::new("lunfs")
        .about("A shared-disk cluster filesystem")
        .long_about(
            "lunfs is a cluster filesystem for a disk that several Linux hosts can access. Format the disk once, then \
             mount it on every node. The on-disk format is GFS2.",
        )
        .version(env!("CARGO_PKG_VERSION"))
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommands(COMMANDS.iter().map(|command| command.clap(command.name)))
}

/// Runs the command that `arguments` select. The first argument is the name of the program.
pub(crate) fn main(arguments: Vec<OsString>) -> ExitCode {
    if let [program, first, rest @ ..] = &arguments[..]
        && program == "lunfs"
        && first == daemon::server::proxy::ARGUMENT
    {
        return daemon::server::proxy::run_as_proxy(rest).into();
    }
    if let [program, first, rest @ ..] = &arguments[..]
        && program == "lunfs"
        && first == daemon::server::anchor::server::ARGUMENT
    {
        return daemon::server::anchor::server::run_as_server(rest).into();
    }
    if matches!(&arguments[..], [program, only] if program == "lunfs" && only == daemon::server::recorder::ARGUMENT) {
        return daemon::server::recorder::run_as_recorder().into();
    }
    if let Some(status) = crate::systemd::run(&arguments) {
        return status;
    }
    if let Err(error) = ::csi::agent::escape::forward(arguments.get(1..).unwrap_or_default()) {
        eprintln!("lunfs: {error:#}");
        return ExitCode::FAILURE;
    }
    let called = arguments.first().and_then(|path| Path::new(path).file_name()?.to_str()).unwrap_or("lunfs");
    let called = match called {
        fsck::dispatch::NAME if fsck::dispatch::is_for_lunfs(&arguments) => "fsck.lunfs",
        fsck::dispatch::NAME => return fsck::dispatch::run_original(&arguments),
        other => other,
    };
    let by_name = COMMANDS.iter().find(|command| command.called.contains(&called));
    match by_name {
        Some(command) => {
            let name = command.called.first().copied().unwrap_or(command.name);
            match command.clap(name).try_get_matches_from(arguments) {
                Ok(matches) => finish(command, name, &matches),
                Err(error) => refuse(&error, command.status_usage),
            }
        }
        None => run_subcommand(arguments),
    }
}

/// Runs the command that follows `lunfs`.
fn run_subcommand(arguments: Vec<OsString>) -> ExitCode {
    let lunfs = lunfs();
    let mut words = arguments.iter().skip(1);
    let typed = words.find_map(|word| COMMANDS.iter().find(|command| word.to_str() == Some(command.name)));
    let status_usage = typed.map_or(2, |command| command.status_usage);
    let arguments = match only_volume::insert(&lunfs, &arguments) {
        Ok(completed) => completed.unwrap_or(arguments),
        Err(error) => {
            let name = typed.map_or("", |command| command.name);
            eprintln!("lunfs {name}: a mount point or device is required: {error}");
            return ExitCode::from(status_usage);
        }
    };
    match lunfs.try_get_matches_from(arguments) {
        Ok(matches) => {
            let found = matches.subcommand().and_then(|(name, matches)| {
                COMMANDS.iter().find(|command| command.name == name).map(|command| (command, matches))
            });
            // clap has already rejected a command line without a subcommand.
            found.map_or(ExitCode::FAILURE, |(command, matches)| finish(command, "lunfs", matches))
        }
        Err(error) => refuse(&error, status_usage),
    }
}

/// Runs `command` and prints its error, if there is one.
fn finish(command: &Command, called: &str, matches: &ArgMatches) -> ExitCode {
    match (command.run)(matches) {
        Ok(status) => status,
        // The reader of the output has closed the pipe. The command exits silently, with the status of SIGPIPE.
        Err(error) if is_broken_pipe(&error) => ExitCode::from(141),
        Err(error) => {
            let name = if called == "lunfs" { format!("lunfs {}", command.name) } else { called.to_owned() };
            eprintln!("{name}: {}", crate::output::printable(&format!("{error:#}")));
            ExitCode::from(command.status_failed)
        }
    }
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| cause.downcast_ref().is_some_and(|io: &io::Error| io.kind() == io::ErrorKind::BrokenPipe))
}

/// Prints clap's message: help and version on stdout with status 0, a usage error on stderr with `status`.
fn refuse(error: &clap::Error, status: u8) -> ExitCode {
    // A failure to print cannot be reported.
    let _ = error.print();
    if error.use_stderr() { ExitCode::from(status) } else { ExitCode::SUCCESS }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definitions_are_consistent() {
        lunfs().debug_assert();
        for command in COMMANDS {
            for name in command.called {
                command.clap(name).debug_assert();
            }
        }
    }

    #[test]
    fn every_name_means_one_command() {
        let mut names: Vec<_> =
            COMMANDS.iter().flat_map(|command| command.called.iter().chain([&command.name])).collect();
        names.sort_unstable();
        assert!(names.windows(2).all(|pair| pair[0] != pair[1]));
    }
}
