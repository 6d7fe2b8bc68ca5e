//! Keeps the public names of earlier releases working. New code uses the names that these stand for.
//!
//! Each private module here holds the old names of one public module, which re-exports them.

#[doc(hidden)]
pub use crate::{LockValueBlock as Value, RangeFlags as RangeManner, RequestFlags as Manner};

pub(crate) mod lockspace {
    pub use crate::lockspace::RequestFlags as Manner;
}

pub(crate) mod placement {
    pub use crate::placement::directory_node_of as home_of;
}

pub(crate) mod ranges {
    pub use crate::ranges::RangeFlags as RangeManner;
}

pub(crate) mod wire {
    pub use crate::wire::{DeadlockProbe as Probe, LockRequest as Wish};
}
