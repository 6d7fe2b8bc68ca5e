//! Keeps the public names of earlier releases working. New code uses the names that these stand for.
//!
//! Each private module here holds the old names of one public module, which re-exports them.

use std::path::Path;

use crate::claim::{Claim, ClaimError};

pub(crate) mod faulty {
    pub use crate::faulty::{DeviceRequestCounts as Counts, InjectedFault as Fault};
}

pub(crate) mod ofd {
    pub use crate::ofd::LockType as Lock;
}

pub(crate) mod vhdx {
    pub use crate::vhdx::VhdxKind as Kind;
}

#[doc(hidden)]
impl Claim {
    pub fn against_ours(path: &Path) -> Result<Self, ClaimError> {
        Self::against_lunfs(path)
    }
}
