//! Fencing methods: how it is made certain that a victim writes nothing any more.
//!
//! Each says by a probe whether it works here, and answers a fence with a proof or with the reason why there is none. They
//! block; a driver runs them on threads of their own. Which of them applies to a victim is the engine's business
//! ([`Rung`](crate::engine::io::Rung)).

pub mod agent;
pub mod machine;
pub mod nvme;
#[doc(hidden)]
pub mod process;
pub mod reservation;
pub mod same_host;
pub mod scsi;
pub mod watchdog;
mod watchdog_mux;

use crate::area::person::Person;
use crate::id::NodeId;

/// Whom to fence.
#[derive(Debug, Clone)]
pub struct Target {
    /// The victim.
    pub node: NodeId,
    /// What it said about itself while it lived.
    pub person: Person,
}

/// Why there is no proof.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// The method cannot be used here.
    #[error("{method}: {reason}")]
    Unusable {
        /// Which.
        method: &'static str,
        /// Why.
        reason: String,
    },
    /// It was tried, and what it should have brought about is not so.
    #[error("{method}: {reason}")]
    NotProven {
        /// Which.
        method: &'static str,
        /// What was seen instead.
        reason: String,
    },
    /// The operating system reported an error.
    #[error("{method}: {doing}")]
    Io {
        /// Which.
        method: &'static str,
        /// During what.
        doing: &'static str,
        /// What the operating system said.
        #[source]
        source: std::io::Error,
    },
}

/// A method that does something.
pub trait FenceMethod {
    /// Its name, for status and logs.
    fn name(&self) -> &'static str;

    /// Looks whether it works here, without harm to anybody.
    ///
    /// # Errors
    /// Why it does not.
    fn probe(&mut self) -> Result<(), FenceError>;

    /// Fences. Success is a proof: the victim submits nothing any more. What it had submitted before was dropped
    /// (reservations), or lands within [`drain`](crate::times::Times::drain), for which the engine waits.
    ///
    /// # Errors
    /// Why there is no proof. The victim may be fenced all the same.
    fn fence(&mut self, target: &Target) -> Result<(), FenceError>;
}
