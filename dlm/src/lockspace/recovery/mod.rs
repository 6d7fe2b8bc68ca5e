//! Membership changes: rebuilds lost state, and blocks a victim's locks until it is recovered.

pub(super) mod backup;
pub(super) mod epoch;
pub(super) mod footprint;
pub(super) mod reclaim;
pub(super) mod victims;
