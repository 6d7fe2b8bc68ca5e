//! Tests the recovery window of a node that mounts while a failed peer is being recovered.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cluster::epoch::{Epoch, Victim};
use cluster::id::{Generation, NodeId, Nonce, SlotNo};
use cluster::times::Lease;
use fuse::{AdvisoryLock, FuseNodeId, LockKind};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use node::runtime::Frontend;
use test_kit::Rng;

use super::machine::Machine;
use super::mount::Mount;
use crate::frontend::FuseFrontend;
use crate::takeover::SurvivorLocks;

/// Counts the examinations.
struct Masters(Arc<AtomicUsize>);

impl SurvivorLocks for Masters {
    fn intact_since(&self, _: FuseNodeId) -> BoxFuture<'static, Option<u64>> {
        self.0.fetch_add(1, Ordering::Relaxed);
        Box::pin(async { None })
    }

    fn unlock(&self, _: FuseNodeId, _: u64, _: AdvisoryLock) {}
}

/// The examinations of a file to which a process attaches, on a node whose first epoch had `victims`.
fn examinations(victims: &[u8]) -> usize {
    let (machine, file, count) = (Machine::new(Rng::new(1)), FuseNodeId(10), Arc::default());
    machine.lock().start();
    let pid = machine.lock().any_process().unwrap();
    let mut mount = Mount::new(&machine, std::iter::once(file));
    mount.tracker.peers.set((Box::new(Masters(Arc::clone(&count))), (0, 0))).ok();

    let runtime = node::admin::runtime().unwrap();
    let frontend = FuseFrontend::new(runtime.handle().clone());
    let node = |slot| NodeId { slot: SlotNo(slot), generation: Generation(1), nonce: Nonce(slot.into()) };
    let recovered = Epoch { number: 6, members: vec![node(0), node(1)], ..Epoch::none(Lease::DEFAULT) };
    let victims = victims.iter().map(|slot| Victim { node: node(*slot), fenced: None }).collect();
    frontend.on_epoch(&Epoch { number: 5, victims, ..recovered.clone() }, None);
    frontend.on_epoch(&recovered, None);
    frontend.report_failures_to(&mount.tracker);

    let handle = mount.open(pid, file, libc::O_RDWR).unwrap();
    let tracker = &mount.tracker;
    tracker.inodes.lock().note_test(handle, tracker.now());
    let lock = AdvisoryLock { owner: 1, start: 0, end: 0, kind: LockKind::Shared, pid, flock: false };
    assert!(tracker.accept_lock(file, handle, lock));
    tracker.may_fill_pages(file, handle, pid).now_or_never().unwrap();
    count.load(Ordering::Relaxed)
}

#[test]
fn a_node_that_mounts_during_a_recovery_examines_the_memory_to_which_a_process_attaches() {
    assert_eq!([examinations(&[]), examinations(&[2])], [0, 1]);
}
