//! The power cut simulation: records the disk requests of a workload, cuts the power at any point of the recording, and
//! compares the recovered image with a model of the permitted states.
//!
//! ```text
//! plan ─▶ workload on a recording disk ─▶ log of writes and flushes ─▶ cut, lost writes ─▶ image
//!   │                                                                                        │
//!   │                                                                  (replay, cut again), mount
//!   │                                                                                        ▼
//!   └───▶ the model, step by step ──────▶ histories: the permitted trees ─────────────────▶ oracle
//! ```
//!
//! | Module | Content |
//! | --- | --- |
//! | `disk` | Copy-on-write images, disks on them, and the log of a disk's requests |
//! | `medium` | The writes that a disk with a volatile cache retains after a power cut |
//! | `clock` | Virtual time, which advances with the steps of the workload |
//! | `volume` | New volumes with a chosen block size and log position, and filler bytes in the free space |
//! | `run` | Executes a step on a filesystem |
//! | `view` | Reads a whole tree, and compares it with the model |
//! | `plan` | Generates a workload from a seed, and records it |
//! | `history` | The states that are permitted after a cut |
//! | `oracle` | Checks one image: replay, trees, further operations, checker |
//! | `search` | Checks many images, and shrinks a failure |

pub(crate) mod clock;
pub(crate) mod disk;
pub(crate) mod history;
pub(crate) mod medium;
pub(crate) mod oracle;
pub(crate) mod plan;
pub(crate) mod run;
pub(crate) mod search;
pub(crate) mod view;
pub(crate) mod volume;

pub(crate) use test_kit::seeds::setting;

pub(crate) use crate::common::checker;

/// Runs a future on the current thread, so that a seed always gives the same interleaving.
pub(crate) fn on_this_thread<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}
