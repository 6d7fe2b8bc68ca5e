//! Replies to the fencing commands.

pub use node::status::{Coverage, FenceReport, FenceTest};

use super::ExtendedCommand;
use super::client::{Client, ControlError};

impl Client {
    /// The fencing state of the node.
    ///
    /// # Errors
    /// As [`Client::call`]. A daemon of release 0.1.0 lacks the command.
    pub fn fencing(&self) -> Result<FenceReport, ControlError> {
        self.reply_to(ExtendedCommand::Fencing)
    }

    /// Stores a policy on the volume, and returns the resulting state of the node.
    ///
    /// # Errors
    /// As [`Client::fencing`].
    pub fn set_fencing(&self, methods: Vec<String>) -> Result<FenceReport, ControlError> {
        self.reply_to(ExtendedCommand::SetFencing { methods })
    }

    /// Fences a node.
    ///
    /// # Errors
    /// As [`Client::fencing`]; `Refused` if the test fails.
    pub fn test_fencing(&self, node: String) -> Result<FenceTest, ControlError> {
        self.reply_to(ExtendedCommand::TestFencing { node })
    }
}
