//! Keeps the public names of earlier releases working. New code uses the names that these stand for.
//!
//! Each private module here holds the old names of one public module, which re-exports them.

use std::sync::Arc;
use std::time::Duration;

use block::device::{BlockDevice, DeviceError};

use cluster::engine::stall::StallInput;
use cluster::id::Tick;
use cluster::times::{DeadAfter, Lease};

use tokio::sync::watch;

use crate::engine::datagram::{MembershipDatagram, ReplayFilter};
use crate::engine::io::Input;
use crate::error::MountError;
use crate::linux::Identity;
use crate::runtime::member::Member;
use crate::runtime::{ClusterHandle, ClusterNode, Gate, SingleNodeLocks};
use crate::status::ErrorReply;

pub use self::engine::hint;
pub use crate::engine::{Node, bridge, frame, io, lock_node};

pub(crate) mod admin_offline {
    pub use crate::admin::offline::ExclusiveDevice as Kept;
}

pub(crate) mod engine {
    #[doc(hidden)]
    pub mod hint {
        pub use crate::engine::datagram::*;
        pub use crate::engine::datagram::{
            DATAGRAM_BYTES as HINT_BYTES, MembershipDatagram as Hint, ReplayFilter as Heard,
        };
    }
}

pub(crate) mod engine_frame {
    pub use crate::engine::frame::{RecoveryMessage as Part, encode_locks as of_locks, encode_recovery as of_journal};
}

pub(crate) mod engine_io {
    pub use crate::engine::io::InvalidMessage as Nonsense;
}

pub(crate) mod linux {
    pub use crate::linux::{in_flight as under_way, watch_for_other_nodes as others_come};
}

pub(crate) mod linux_disk_gone {
    pub use crate::linux::disk_gone::SysfsEntry as Listed;
}

pub(crate) mod linux_fence {
    pub use crate::linux::fence::{FenceMethodStatus as Finding, FencingOptions as Fencing};
}

pub(crate) mod runtime {
    pub use crate::runtime::{
        ClusterHandle as Neighbourhood, ClusterNode as Sharing, Frontend as Host, SingleNodeLocks as Alone,
    };
}

pub(crate) mod runtime_platform {
    pub use crate::runtime::platform::FenceMethodStatus as Finding;
}

pub(crate) mod status {
    pub use crate::status::{ErrorReply as Refusal, WaitingRequest as Waiting};
}

#[doc(hidden)]
impl ClusterHandle {
    pub async fn bury(&self, name: &str) -> Result<(), ErrorReply> {
        self.confirm_dead(name).await
    }
}

#[doc(hidden)]
impl ClusterNode {
    pub async fn alone(device: Arc<dyn BlockDevice>, identity: &Identity) -> Result<Option<Self>, MountError> {
        Self::join_single(device, identity).await
    }

    pub fn expelled(&self) -> watch::Receiver<bool> {
        self.replaceable()
    }

    pub fn has_alone(&self) -> SingleNodeLocks {
        self.single_node_locks()
    }

    pub fn neighbourhood(&self) -> ClusterHandle {
        self.cluster_handle()
    }

    pub fn well<T: 'static>(&self, build: fn(Tick, Lease, DeadAfter) -> T) -> impl Fn() -> T + Send + Sync + 'static {
        self.guardian_heartbeat(build)
    }
}

#[doc(hidden)]
impl Gate {
    pub async fn in_force(&self) -> Result<(), DeviceError> {
        self.wait_for_lease().await
    }

    pub fn rest(&self) -> Duration {
        self.remaining()
    }
}

#[doc(hidden)]
impl Member {
    pub fn look<T>(&self, inspect: impl FnOnce(&Node) -> T) -> T {
        self.inspect(inspect)
    }

    pub fn others_come_within(&self) -> Option<Duration> {
        self.boot_grace()
    }

    pub fn rest(&self, until: Tick) {
        self.report_drained(until);
    }

    pub async fn room(&self) {
        self.wait_for_backlog().await;
    }

    pub fn tell(&self, input: Input) {
        self.handle_input(input);
    }

    pub fn tell_stall(&self, input: StallInput) {
        self.handle_stall(input);
    }
}

#[doc(hidden)]
impl ReplayFilter {
    pub fn takes(&mut self, datagram: &MembershipDatagram) -> bool {
        self.accept(datagram)
    }
}
