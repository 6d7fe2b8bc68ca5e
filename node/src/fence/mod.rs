//! Fencing methods, which ensure that a victim can no longer write to the disk.
//!
//! All calls block, so the engine's driver runs them on separate threads. The [engine](cluster::engine) chooses the
//! method for each victim.
//!
//! A method that succeeds gives a fencing confirmation: the victim can submit no further write. With a reservation, its
//! earlier writes have been aborted or waited for. With other methods they may reach the disk within
//! [`drain`](cluster::engine::Engine::drain), for which the engine waits. A method that fails may have fenced the
//! victim nevertheless.

pub mod agent;
pub(crate) mod machine;
pub mod nvme;
pub mod reservation;
pub mod same_host;
pub mod scsi;
pub mod watchdog;
mod watchdog_mux;

use cluster::area::descriptor::NodeDescriptor;
use cluster::id::NodeId;

/// The node to fence.
#[derive(Debug, Clone)]
pub struct Target {
    /// The victim.
    pub node: NodeId,
    /// The node descriptor that the victim published.
    pub descriptor: NodeDescriptor,
}

/// Why a fencing method failed or cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// The method cannot be used here.
    #[error("{method}: {reason}")]
    Unusable {
        /// The name of the method.
        method: &'static str,
        /// Why it cannot be used.
        reason: String,
    },
    /// The method was tried, but its effect could not be confirmed.
    #[error("{method}: {reason}")]
    NotConfirmed {
        /// The name of the method.
        method: &'static str,
        /// The state that was observed instead.
        reason: String,
    },
    /// The operating system reported an error.
    #[error("{method}: {doing}")]
    Io {
        /// The name of the method.
        method: &'static str,
        /// The step that failed.
        doing: &'static str,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
}
