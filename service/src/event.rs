//! The events of services, which a node records in its event log.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The kind of event of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// This node has started it, and no other node had it just before.
    Started,
    /// This node has started it, taking over from another node.
    Moved,
    /// This node has stopped or killed it.
    Stopped,
    /// It has failed on this node.
    Failed,
    /// It has reached the restart limit on this node.
    GaveUp,
    /// The operator has changed its definition or its placement through this node.
    Changed,
}

impl Kind {
    /// The name in metrics and in the environment of the event program.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Moved => "moved",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::GaveUp => "gave_up",
            Self::Changed => "changed",
        }
    }
}

/// An event on this node. It contains no command and no output of a program, which may be secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// An event of a service.
    Service {
        /// The name of the service.
        service: String,
        /// The kind of event.
        kind: Kind,
        /// The name of this node.
        node: String,
        /// The previous owner, for [`Kind::Moved`].
        previous: Option<String>,
        /// The cause of the event.
        cause: String,
    },
    /// The operator has put a node in standby, or has taken it out.
    Standby {
        /// The name of that node.
        node: String,
        /// Its new state.
        is_standby: bool,
    },
}

impl fmt::Display for Event {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service { service, kind, node, previous, cause } => {
                write!(out, "service {service} ")?;
                match (kind, previous) {
                    (Kind::Moved, Some(previous)) => write!(out, "moved from {previous} to {node}"),
                    (Kind::Started | Kind::Moved, _) => write!(out, "started on {node}"),
                    (Kind::Stopped, _) => write!(out, "stopped on {node}"),
                    (Kind::Failed, _) => write!(out, "failed on {node}"),
                    (Kind::GaveUp, _) => write!(out, "gave up on {node}"),
                    (Kind::Changed, _) => write!(out, "changed"),
                }?;
                write!(out, ": {cause}")
            }
            Self::Standby { node, is_standby: true } => write!(out, "node {node} is in standby"),
            Self::Standby { node, is_standby: false } => write!(out, "node {node} is no longer in standby"),
        }
    }
}
