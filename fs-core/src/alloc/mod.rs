//! Allocates blocks: resource groups, their bitmaps, and the reservations of transactions that are not applied yet.

pub mod avail;
pub mod group;
pub(crate) mod orphans;
pub mod reservation;
pub mod rgrps;
pub mod runs;
mod search;
pub mod trim;
