//! Replies to the fencing commands.

use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::client::{ControlError, Daemon};
use super::{ExtendedCommand, Fencing};

/// The fencing policy of a volume and its effect on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceReport {
    /// The methods of the policy, as `lunfs fence set` takes them.
    pub policy: Vec<String>,
    /// The host's fencing file for this volume. It may not exist.
    pub host_file: PathBuf,
    /// The methods of this node.
    pub methods: Vec<Fencing>,
    /// The members.
    pub nodes: Vec<Coverage>,
    /// Reasons why a takeover would fail, each with its remedy.
    pub problems: Vec<String>,
    /// Risks of the chosen methods.
    pub warnings: Vec<String>,
    /// The silence after which a node is evicted, in milliseconds. Only a daemon reports it.
    pub dead_after_ms: Option<u32>,
}

/// How one member can be fenced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// Its name.
    pub name: String,
    /// Slot and generation.
    pub id: String,
    /// It is the node that was asked.
    pub is_local: bool,
    /// For a peer, the methods that this node can use; for this node, those that other machines can use.
    pub methods: Vec<String>,
}

/// A successful fencing test. Times count from the victim's last heartbeat, in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceTest {
    /// The victim's name.
    pub node: String,
    /// The method that fenced it.
    pub method: String,
    /// Time until its eviction.
    pub evicted_ms: u64,
    /// Time until it was fenced.
    pub fenced_ms: u64,
    /// Time until its journal was recovered.
    pub recovered_ms: u64,
    /// Errors of methods that were tried first.
    pub failures: Vec<String>,
}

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

    fn reply_to<T: DeserializeOwned>(&self, command: ExtendedCommand) -> Result<T, ControlError> {
        let foreign = |error: serde_json::Error| ControlError::Foreign {
            device: self.device().to_owned(),
            problem: error.to_string(),
        };
        serde_json::from_value(self.call_extended(command)?).map_err(foreign)
    }
}
