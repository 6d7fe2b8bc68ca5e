//! Replies to the fencing commands.

pub use node::status::{Coverage, FenceReport, FenceTest};
use serde::de::DeserializeOwned;

use super::ExtendedCommand;
use super::client::{ControlError, Daemon};

impl Daemon {
    /// The fencing state of the node.
    ///
    /// # Errors
    /// As [`Daemon::call`]. A daemon of release 0.1.0 lacks the command.
    pub fn fencing(&self) -> Result<FenceReport, ControlError> {
        self.reply_to(ExtendedCommand::Fencing)
    }

    /// Stores a policy on the volume, and returns the resulting state of the node.
    ///
    /// # Errors
    /// As [`Daemon::fencing`].
    pub fn set_fencing(&self, methods: Vec<String>) -> Result<FenceReport, ControlError> {
        self.reply_to(ExtendedCommand::SetFencing { methods })
    }

    /// Fences a node.
    ///
    /// # Errors
    /// As [`Daemon::fencing`]; `Refused` if the test fails.
    pub fn test_fencing(&self, node: String) -> Result<FenceTest, ControlError> {
        self.reply_to(ExtendedCommand::TestFencing { node })
    }

    pub(super) fn reply_to<T: DeserializeOwned>(&self, command: ExtendedCommand) -> Result<T, ControlError> {
        let foreign = |error: serde_json::Error| ControlError::Foreign {
            device: self.device().to_owned(),
            problem: error.to_string(),
        };
        serde_json::from_value(self.call_extended(command)?).map_err(foreign)
    }
}
