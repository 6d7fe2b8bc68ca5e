//! Protects the output of commands that print passwords, keys or the content of a volume.

use std::fs::File;
use std::os::fd::AsFd;

use anyhow::Context;

/// Makes standard output private if it is a regular file, which the shell has created with the user's umask.
pub(crate) fn restrict_stdout() -> anyhow::Result<()> {
    let stdout = std::io::stdout().as_fd().try_clone_to_owned().map(File::from);
    stdout.and_then(|file| block::private::restrict(&file)).context("cannot write private data to standard output")
}
