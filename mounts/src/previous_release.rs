//! The code that only a daemon of 0.5.0 needs. The next release deletes this module.

use control::Command;

use crate::client::{ControlError, Daemon};

/// Sends [`Command::Commit`], or the costlier [`Command::Sync`] to a daemon that lacks it.
pub(crate) fn commit(daemon: &Daemon, is_sync: bool) -> Result<(), ControlError> {
    match daemon.reply_to(Command::Commit { is_sync }) {
        Err(ControlError::OldDaemon { .. }) => daemon.reply_to(Command::Sync),
        reply => reply,
    }
}
