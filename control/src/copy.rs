//! The report of a step of a tree copy.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The daemon keeps a [busy](State::Busy) copy at least this long. Kubernetes retries after five minutes at most.
pub const BUSY_KEPT: Duration = Duration::from_secs(10 * 60);

/// A copy after a step.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Whether it needs more steps.
    pub state: State,
    /// The inodes of the copy.
    pub inodes: u64,
    /// The space that they take.
    pub used_bytes: u64,
    /// The data that all rounds have read.
    pub read_bytes: u64,
}

/// Whether a copy needs more steps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The next step must follow within seconds.
    #[default]
    Unfinished,
    /// The copy is complete, but not durable yet.
    Complete {
        /// How long the writers were last paused.
        paused_ms: u64,
    },
    /// The source changes too fast. Further steps try again.
    Busy {
        /// The file or directory whose changes took longest, from the top of the source.
        path: String,
        /// False if a node cannot pause writers.
        was_paused: bool,
    },
}
