//! Lets a FUSE connection outlive its daemon, and decides what programs may do after a loss.
//!
//! | Module | Job |
//! | --- | --- |
//! | [`ledger`] | The connection's state, in memory that daemon and guardian share |
//! | [`tracker`] | In the daemon: keeps the ledger current, and refuses programs that have lost a change or a lock |
//! | [`standby`] | In the guardian: holds the connection while it has no daemon |
//!
//! The *guardian* is the process that watches a daemon and starts its replacement. A *handle* is the FUSE file handle
//! of an open file description. To *revoke* a handle here means to make every later use of it fail; that is unrelated
//! to journal revokes.
//!
//! The transport calls this layer only as a [`fuse::native::intercept::Interceptor`], and this layer calls the
//! filesystem only as a [`TrackedService`].

mod directory_watch;
mod ledger;
mod previous_release;
mod service;
mod standby;
pub mod stepped;
mod suspects;
mod tracker;

pub use directory_watch::{DirectoryWatch, InheritedDirectory, OpenDirectory, OpenStyle, TurnAnswer, TurnRequest};
pub(crate) use ledger::{DentryStore, StoredDentry};
pub use ledger::{HeaderField, Ledger};
pub use service::{DIRECTORY_LOCK, GrantedLock, PeerLosses, Rewrite, SurvivorLocks, SyncCheck, TrackerHost};
pub(crate) use service::{InheritedInode, TrackedService};
pub use standby::ConnectionStandby;
pub(crate) use tracker::Inventory;
pub use tracker::{Tracker, listed_inodes, unsettled_loss};
