//! Saves a volume's metadata to a compressed image file, and restores it.
//!
//! Invariants
//! * An image holds no file content, no extended attribute value except ACLs, and not the cluster key.
//! * Every block keeps its address, and its checksum stays valid or invalid, so a restored volume has the original's
//!   findings.
//! * An image is untrusted input. Restore validates all of it before the first write.

mod container;
mod dirents;
mod replayed;
mod restore;
mod save;
mod scrub;
mod select;
#[cfg(test)]
mod tests;

pub use container::Header;
pub use restore::{validate, write};
pub use save::{Saved, save};
