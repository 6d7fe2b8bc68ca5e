//! Keeps the kernel's dentry cache and readdir cache coherent.
//!
//! Invariants:
//! * A reply gets a timeout only if the glock was held from before the request was executed until now.
//! * Every dentry with a timeout has a record, or belongs to a local change.
//! * A directory's attributes get a timeout only while all its recorded dentries are correct. The kernel checks a
//!   directory's permissions, and so refreshes its attributes, before it uses one of its dentries.
//!
//! | Concern | Module |
//! | --- | --- |
//! | The state | `state`, `directory`, `locations`, `lookups` |
//! | Timeouts, short and long | `records`, `retention` |
//! | The directory barrier, which checks dentries after a demotion | `checks`, `barrier` |
//! | Passing it while a local call holds the directory | `blockage`, `appliers`, `forced` |
//! | Local changes, and renames that race with a peer's | `changes`, `renames` |
//! | Directories that a peer has moved or deleted | `moves`, `relocation` |
//! | The readdir cache | `readdir` |

mod appliers;
mod barrier;
mod blockage;
mod changes;
mod checks;
mod directory;
mod forced;
mod locations;
mod lookups;
mod moves;
mod readdir;
mod records;
mod relocation;
mod renames;
mod retention;
mod state;
#[cfg(test)]
mod tests;

pub(super) use renames::LookupDecision;
pub(super) use state::{DentryKey, DentryState, InodeDentries, Relocations};
