//! Replies to the fencing commands.

pub use node::status::{Coverage, FenceReport, FenceTest};

use super::Command;
use super::client::{Client, ControlError};

impl Client {
    /// The fencing state of the node.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn fencing(&self) -> Result<FenceReport, ControlError> {
        self.reply_to(Command::Fencing)
    }

    /// Stores a policy on the volume, and returns the resulting state of the node.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub fn set_fencing(&self, methods: Vec<String>) -> Result<FenceReport, ControlError> {
        self.reply_to(Command::SetFencing { methods })
    }

    /// Fences a node.
    ///
    /// # Errors
    /// As [`Client::call`]; `Refused` if the test fails.
    pub fn test_fencing(&self, node: String) -> Result<FenceTest, ControlError> {
        self.reply_to(Command::TestFencing { node })
    }
}
