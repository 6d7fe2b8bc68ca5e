//! Allocates blocks: resource groups, their bitmaps, and the reservations of transactions that are not applied yet.

pub(crate) mod avail;
pub(crate) mod group;
pub(crate) mod orphans;
pub(crate) mod reservation;
pub(crate) mod rgrps;
pub(crate) mod runs;
mod search;
pub(crate) mod trim;
