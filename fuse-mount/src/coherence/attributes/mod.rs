//! Keeps the kernel's attribute cache coherent.
//!
//! | Concern | Module |
//! | --- | --- |
//! | The state | `state`, `cached` |
//! | How long the kernel may use attributes | `timeouts`, `invalidation` |
//! | Replies that the kernel may discard, and those that it always applies | `reports`, `updates` |
//! | The wait until the kernel has the current size, mode and owner | `barrier` |
//! | Calls in which the kernel acts on outdated values | `failed_writes`, `owners` |
//! | Requests that need only mode and owner | `permission_checks` |

mod barrier;
mod cached;
mod failed_writes;
mod invalidation;
mod owners;
mod permission_checks;
mod reports;
mod state;
mod timeouts;
mod updates;

pub(super) use cached::CachedAttributes;
pub(super) use failed_writes::FailedWrites;
pub(super) use state::{AttributeState, AttributeTimeout};
pub(super) use updates::UpdateGuard;
