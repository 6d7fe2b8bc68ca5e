//! Keeps the public names of earlier releases working. New code uses the names that these stand for.
//!
//! Each private module here holds the old names of one public module, which re-exports them.

use std::path::Path;

use crate::registry::{Registered, Registration};

pub(crate) mod client {
    pub use crate::client::ResolvedSpec as Place;
}

#[doc(hidden)]
impl Registered {
    pub fn in_the_way(device: &Path, shares: bool) -> Option<Self> {
        Self::conflicting(device, shares)
    }
}

#[doc(hidden)]
impl Registration {
    pub fn take_away(self) {
        self.unlink();
    }
}
