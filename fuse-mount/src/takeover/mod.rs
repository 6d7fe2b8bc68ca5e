//! Lets a FUSE connection outlive its daemon, and decides what programs may do after a loss.
//!
//! | Module | Job |
//! | --- | --- |
//! | [`ledger`] | The connection's state, in memory that daemon and guardian share |
//! | [`tracker`] | In the daemon: keeps the ledger current, and refuses programs that have lost a change or a lock |
//! | [`standby`] | In the guardian: holds the connection while it has no daemon |
//!
//! The transport calls this layer only as a [`crate::kernel::native::intercept::Interceptor`], and this layer calls the
//! filesystem only as a [`Successor`].

mod ledger;
mod standby;
#[doc(hidden)]
pub(crate) mod stepped;
mod successor;
mod suspects;
mod tracker;

pub(crate) use ledger::{DentryStore, Field, Ledger, StoredDentry};
pub(crate) use standby::Standby;
pub(crate) use successor::{DIRECTORY_LOCK, Granted, Host, Inherited, Peers, Successor, Unsynced};
pub(crate) use tracker::{Inventory, Tracker, listed};
