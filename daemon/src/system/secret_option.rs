//! Keeps the options of `fence="agent:…"`, which may include a password, out of the process list.
//!
//! The mount helper executes itself again with that option in its environment, which only root can read. The daemon,
//! the guardian and their successors inherit both the arguments and the environment.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::options::Options;
use crate::error::DaemonError;

/// The environment variable that holds the option. Programs that the daemon starts for users must not inherit it.
pub const VARIABLE: &str = "LUNFS_MOUNT_FENCE";
/// Replaces the option in the arguments.
const PLACEHOLDER: &str = "fence=agent:(hidden)";

/// Restores the option in a list of mount options.
#[must_use]
pub fn reveal(list: &str) -> String {
    std::env::var(VARIABLE).map_or_else(|_| list.to_owned(), |option| list.replace(PLACEHOLDER, &option))
}

/// Executes this program again if its arguments show agent options. Returns if they do not.
///
/// # Errors
/// The program cannot be executed.
pub fn hide(options: &Options) -> Result<(), DaemonError> {
    let secret: Vec<&String> = options.given_for("fence").filter(|option| option.contains(',')).collect();
    // Only the last `fence=` counts, and a placeholder that another one follows has no effect.
    let Some(last) = secret.last() else { return Ok(()) };
    let replace = |text: &str| secret.iter().fold(text.to_owned(), |text, option| text.replace(*option, PLACEHOLDER));
    let old: Vec<OsString> = std::env::args_os().collect();
    let new: Vec<OsString> =
        old.iter().map(|word| word.to_str().map_or_else(|| word.clone(), |text| replace(text).into())).collect();
    let Some((name, arguments)) = new.split_first().filter(|_| new != old) else { return Ok(()) };
    // Not /proc/self/exe, which would rename the process.
    let program = std::env::current_exe().map_err(DaemonError::system("locating the lunfs executable"))?;
    let error = Command::new(program).arg0(name).args(arguments).env(VARIABLE, last).exec();
    Err(DaemonError::system("hiding the options of the fence agent")(error))
}
