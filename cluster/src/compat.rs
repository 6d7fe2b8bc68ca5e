//! Keeps the public names of earlier releases working. New code uses the names that these stand for.
//!
//! Each private module here holds the old names of one public module, which re-exports them.

use block::device::DeviceError;

use crate::area::descriptor::NodeDescriptor;
use crate::area::heartbeat::Heartbeat;
use crate::area::{Area, Layout};
use crate::engine::Engine;
use crate::engine::status::PeerStatus;
use crate::epoch::Epoch;
use crate::fence::FenceError;
use crate::fence::reservation::{ReservationFence, Reservations};
use crate::id::{NodeId, Nonce, Span, Tick};
use crate::times::Times;

pub(crate) mod area {
    #[doc(hidden)]
    pub mod beat {
        pub use crate::area::heartbeat::Heartbeat as Beat;
        pub use crate::area::heartbeat::*;
    }

    #[doc(hidden)]
    pub mod claim {
        pub use crate::area::join_request::JoinRequest as Claim;
        pub use crate::area::join_request::*;
    }

    #[doc(hidden)]
    pub mod person {
        pub use crate::area::descriptor::*;
        pub use crate::area::descriptor::{HostProcess as Host, NodeDescriptor as Person};
    }
}

pub(crate) mod area_register {
    pub use crate::area::register::RegisterRecord as Record;
}

pub(crate) mod area_survey {
    pub use crate::area::survey::DecodedRecord as Found;
}

pub(crate) mod engine {
    #[doc(hidden)]
    pub mod standing {
        pub use crate::engine::status::*;
        pub use crate::engine::status::{MembershipRole as Part, PeerStatus as Standing};
    }
}

pub(crate) mod engine_io {
    pub use crate::engine::io::{FenceMethodKind as Rung, MembershipLossReason as ExpelReason};
}

pub(crate) mod engine_stall {
    pub use crate::engine::stall::StallProbe as Probe;
}

pub(crate) mod epoch {
    pub use crate::epoch::FencingConfirmation as Proof;
}

#[doc(hidden)]
impl Area {
    pub async fn beats(&self) -> Result<Vec<Heartbeat>, DeviceError> {
        self.active_heartbeats().await
    }

    pub fn place(&self, offset_bytes: u64, len_bytes: u64) -> Option<u64> {
        self.device_offset(offset_bytes, len_bytes)
    }
}

#[doc(hidden)]
impl Engine {
    pub fn person(&self, nonce: Nonce) -> Option<&NodeDescriptor> {
        self.descriptor(nonce)
    }

    pub fn standings(&self, now: Tick) -> Vec<PeerStatus> {
        self.peer_statuses(now)
    }
}

#[doc(hidden)]
impl Epoch {
    pub fn is_sound(&self) -> bool {
        self.is_consistent()
    }

    pub fn member_called(&self, nonce: Nonce) -> Option<NodeId> {
        self.member_by_nonce(nonce)
    }
}

#[doc(hidden)]
impl Layout {
    pub fn claim(&self, index: u16) -> u64 {
        self.join_request(index)
    }
}

#[doc(hidden)]
impl NodeDescriptor {
    pub const fn nobody() -> Self {
        Self::empty()
    }
}

#[doc(hidden)]
impl Times {
    pub const fn beat(&self) -> Span {
        self.heartbeat()
    }

    pub const fn hand_over(&self) -> Span {
        self.transfer_limit()
    }
}

#[doc(hidden)]
impl<R: Reservations> ReservationFence<R> {
    pub fn give_up(&mut self) -> Result<(), FenceError> {
        self.unregister()
    }
}
