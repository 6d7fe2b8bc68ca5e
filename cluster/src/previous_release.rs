//! What only a cluster with nodes of 0.5.0 needs. The next release deletes this module.

use crate::area::release::LunfsVersion;

impl LunfsVersion {
    /// Whether this is 0.5.0, or a later version of that series.
    #[must_use]
    pub fn is_previous_release(self) -> bool {
        self.series() == Some((0, 5))
    }
}
