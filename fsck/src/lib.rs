//! Checks and repairs a volume that no node has mounted.
//!
//! ```text
//! Volume::open ───────▶ Volume::check ──▶ Volume::plan ─────────────▶ Plan::commit
//! resume a redo log,    the checker of    rebuild in memory, repeat   undo file, redo log,
//! replay the journals   fs-core           until the checker passes    then in-place writes
//! ```
//!
//! Invariants
//! * Only [`Plan::commit`] and [`undo::restore`] write to the device. Every earlier step works on an overlay.
//! * A repair of the filesystem is planned only if the checker finds no error in its result.
//! * An interrupted repair leaves the volume unmountable, and the next run completes it.
//! * The caller excludes other nodes. All functions block, and must not be called from an async task.
//!
//! | Module | Content |
//! | --- | --- |
//! | `salvage` | Readers that extract what is usable from one corrupt structure |
//! | `locate` | Finds the superblock fields, resource groups and system files, also when references to them are lost |
//! | `replay` | Journal replay, including partial replay of a corrupt log |
//! | `rebuild` | One repair pass over the whole volume |
//! | `reidentify` | Gives the volume another UUID |
//! | [`area`] | The cluster area |
//! | `commit`, [`undo`] | Writes to the device |

pub mod area;
mod check;
mod commit;
mod disk;
mod error;
mod locate;
mod overlay;
mod rebuild;
mod reidentify;
mod replay;
pub mod report;
mod salvage;
pub mod undo;
mod volume;

pub use check::Check;
pub use commit::Plan;
pub use error::Error;
pub use locate::superblock::{Identity, identify};
pub use volume::Volume;
