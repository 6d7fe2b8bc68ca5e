//! Keeps the public names of earlier releases working. New code uses the names that these stand for.
//!
//! Each private module here holds the old names of one public module, which re-exports them.

use std::sync::Arc;

use crate::daemon::detach::Reporter;
use crate::kernel::{InFlightRequests, Interruption, Service, Session};

pub use node::admin::{adopt, offline};
pub use support::log;
#[doc(hidden)]
pub use {mounts::faults, support::units};

/// See [`::control`] and [`mounts`].
pub mod control {
    pub use ::control::*;
    pub use mounts::{client, restart, sync};
}

/// See [`node::runtime::member`].
pub mod member {
    pub use node::linux::{fence, in_flight as under_way, ports, reachability};
    pub use node::runtime::member::{Client, Member, Settings};
}

/// See [`node::runtime`].
pub mod share {
    pub use node::linux::{Identity, find_area, refuse_if_used};
    pub use node::runtime::ClusterNode as Sharing;
}

pub(crate) mod daemon {
    pub use crate::daemon::{recover_dead_nodes as bury, run_in_foreground as run_in_front};
}

pub(crate) mod kernel {
    pub use crate::kernel::{
        AdvisoryLock as Lock, FuseNodeId as NodeId, InFlightRequests as UnderWay, IoctlCaller as Asker,
        IoctlReply as IoctlAnswer, LookupResult as Found, RequestSummary as Wish, StatfsReply as StatfsAnswer,
    };
}

#[doc(hidden)]
impl Interruption {
    pub fn has_come(&self) -> bool {
        self.is_interrupted()
    }
}

#[doc(hidden)]
impl Reporter {
    pub fn nobody() -> Self {
        Self::foreground()
    }
}

#[doc(hidden)]
impl<S: Service> Session<S> {
    pub fn under_way(&self) -> Arc<InFlightRequests> {
        self.in_flight()
    }
}
