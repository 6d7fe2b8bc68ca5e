//! Records a command that has changed a volume or its cluster as an event, with its node and its user.
//!
//! A command that cannot be recorded has still succeeded, so a failure is only a warning.

use std::ffi::OsString;
use std::path::Path;
use std::sync::Once;
use std::time::{Duration, SystemTime};

use block::claim::{Claim, Sharing};
use cluster::area::ring::Event;
use control::Command;
use inspect::cluster_area;
use mounts::client::{Daemon, ResolvedSpec};
use support::{proc, shell};

use crate::names::Names;

/// The options whose values may be secret.
const SECRET_OPTIONS: [&str; 2] = ["--env", "--check"];
const OMITTED: &str = "...";
/// A longer line would not fit into an event.
const LINE_CHARS_MAX: usize = 300;
const REPLY_MAX: Duration = Duration::from_secs(5);

static RECORDED: Once = Once::new();

/// Records this process's command line for the volume of `spec`, which may be any directory on a mount. Only the first
/// call has an effect. The command must have closed the device.
pub(crate) fn record(spec: &Path) {
    RECORDED.call_once(|| {
        if let Err(error) = write(spec, user(), line(std::env::args_os().skip(1))) {
            eprintln!("lunfs: warning: 'lunfs events' will not list this command: {error:#}");
        }
    });
}

fn write(spec: &Path, user: String, line: String) -> anyhow::Result<()> {
    let daemon = match ResolvedSpec::find(spec) {
        Ok(ResolvedSpec::Mounted(daemon)) => daemon,
        Ok(ResolvedSpec::Device(device)) => return write_to_device(&device, &user, &line),
        Err(error) => spec.canonicalize()?.ancestors().find_map(Daemon::at).ok_or(error)?,
    };
    Ok(daemon.with_time_limit(REPLY_MAX).reply_to(Command::RecordCommand { user, line })?)
}

fn write_to_device(path: &Path, user: &str, line: &str) -> anyhow::Result<()> {
    let _claim = Claim::take(path, Sharing::Shared)?;
    let device = block::open(path, block::OpenOptions::default())?;
    let text = Event::command(user, &rustix::system::uname().nodename().to_string_lossy(), line);
    let now_ms = SystemTime::UNIX_EPOCH.elapsed()?.as_millis().try_into()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        match cluster_area::find(&device).await {
            Ok(area) => Ok(area.log_without_joining(now_ms, &text.replace(char::is_control, " ")).await?),
            Err(error) if cluster_area::is_absent(&error) => Ok(()),
            Err(error) => Err(error.into()),
        }
    })
}

/// The user who has logged in or run sudo(8), or else the one who runs this process.
fn user() -> String {
    let name = std::env::var("SUDO_USER").ok().filter(|name| !name.is_empty()).unwrap_or_else(|| {
        let login = proc::text("self", "loginuid").ok().and_then(|text| text.trim().parse().ok());
        let id = login.filter(|id| *id != u32::MAX).unwrap_or_else(|| rustix::process::getuid().as_raw());
        Names::read().name(fs_core::quota::QuotaId::user(id)).unwrap_or_else(|| id.to_string())
    });
    name.chars().take(32).map(|letter| if letter.is_whitespace() { '_' } else { letter }).collect()
}

/// The command line, without the program of a service, its check and its variables.
fn line(arguments: impl Iterator<Item = OsString>) -> String {
    let mut words = vec!["lunfs".to_owned()];
    for argument in arguments {
        let text = argument.to_string_lossy();
        let previous = words.last().map_or("", String::as_str);
        match text.split_once('=') {
            _ if previous == "--" => {
                words.push(OMITTED.to_owned());
                break;
            }
            _ if SECRET_OPTIONS.contains(&previous) => words.push(OMITTED.to_owned()),
            Some((option, _)) if SECRET_OPTIONS.contains(&option) => words.push(format!("{option}={OMITTED}")),
            _ => words.push(shell::word(argument.as_ref())),
        }
    }
    words.join(" ").chars().take(LINE_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_checks_and_variables_are_omitted() {
        let typed = ["service", "add", "/my data", "web", "--env", "A=secret", "--check=secret", "--nodes", "a,b"];
        let typed = typed.into_iter().chain(["--", "secret", "--", "secret"]).map(OsString::from);
        assert_eq!(line(typed), "lunfs service add '/my data' web --env ... --check=... --nodes a,b -- ...");
    }
}
