//! Ships operations on a contended inode to the node that holds its glock, instead of moving the glock.
//!
//! The *requester* sends a *call*. The *server* runs the ordinary operation under its own glocks, and replies after a
//! commit that all concurrent calls share. `glock/routes.rs` decides when a node ships. Here a transaction counts as
//! committed and durable once it is recoverable, which can be before its header (`journal/summarized.rs`).
//!
//! Invariants
//! * A reply depends on no uncommitted change of a directory entry, and a change is durable before its reply. The
//!   failure of the server therefore undoes nothing that a requester was told. Attributes are those of a glimpse.
//! * No other operation, local or of a peer, sees a change before its commit (`glock/served.rs`).
//! * The requester's earlier changes are durable before it ships one, except for timestamps and overwritten blocks.
//! * A change is one transaction, which includes its *receipt*. A requester that gets no reply looks for the receipt,
//!   and repeats the change only if there is none. It reuses the receipt's slot only after that. If its mount ends
//!   first, the host's next mount looks for the receipt.
//! * The server applies a change only while the session of its call exists.
//! * The server reports only success, `NotFound` and `Exists`. It refuses a call that meets any other error, or waits
//!   too long, and the requester then runs the operation itself.
//! * To the kernel of each node, a shipped operation looks as if that node had lost the glocks involved.

mod changes;
mod doubt;
mod new_files;
mod permissions;
mod queries;
mod reads;
mod requester;
mod server;
pub(super) mod wire;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;

use crate::format::log::Writer;
use crate::format::receipt::COUNT_BITS;
use crate::types::Timestamp;
use crate::types::options::NewOwner;

/// The shipping state of a mount.
pub(super) struct Shipping {
    /// The receipt slots of this node's changes that are in flight.
    requested: Slots,
    /// Those of the peers' changes that this node is executing.
    served: Slots,
    new_files: new_files::NewFiles,
    /// Counts the changes.
    calls: AtomicU64,
}

impl Shipping {
    /// Generations and epochs begin again in a new cluster area, so the count of a mount begins with the time.
    pub(super) fn new(now: Timestamp) -> Self {
        let calls = AtomicU64::new(now.as_ms().cast_unsigned() % (1 << (COUNT_BITS - 1)));
        Self { requested: Slots::default(), served: Slots::default(), new_files: new_files::NewFiles::default(), calls }
    }
}

#[derive(Default)]
struct Slots(Mutex<BTreeSet<usize>>);

impl Slots {
    /// `None` if the slot is in use.
    fn claim(&self, slot: usize) -> Option<SlotGuard<'_>> {
        self.0.lock().insert(slot).then(|| SlotGuard { slots: self, slot })
    }
}

struct SlotGuard<'a> {
    slots: &'a Slots,
    slot: usize,
}

impl Drop for SlotGuard<'_> {
    fn drop(&mut self) {
        self.slots.0.lock().remove(&self.slot);
    }
}

/// An incarnation as the lock manager logs it.
fn node_id(node: Writer) -> String {
    format!("{}.{}", node.slot, node.generation)
}

/// The settings that affect the result of a change. A node serves only peers with the same ones.
fn semantics_of(volume: &crate::volume::Volume) -> u64 {
    let (options, quota) = (&volume.options, volume.quotas.mode());
    let inherits_owner = options.new_owner == NewOwner::SetuidDirectory;
    let flags = [options.acl, quota.accounts(), quota.enforces(), inherits_owner];
    flags.into_iter().fold(0, |bits, flag| bits << 1 | u64::from(flag))
}
