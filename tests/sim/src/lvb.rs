//! Checks lock value blocks (LVBs) with locks that bypass the filesystem, as file locks do. No clean unmount may lose
//! an LVB while another node has a lock on its resource.

use std::collections::BTreeMap;
use std::sync::Arc;

use dlm::{Class, Input, LockId, LockValueBlock, Mode, Output, RequestFlags, ResourceName};
use node::runtime::member::{Member, WeakMember};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::simulation::Simulation;

pub(super) const RESOURCES: usize = 4;
/// Not used by the filesystem.
const CLASS: Class = Class(99);

/// The expected state of one resource.
#[derive(Default, Clone, Copy)]
pub(super) struct Expected {
    /// The number of nodes that have a null lock on it.
    anchors: u32,
    stamp: Option<u32>,
}

pub(super) struct LvbLocks {
    sim: Arc<Simulation>,
    member: WeakMember,
    requests: Mutex<BTreeMap<LockId, oneshot::Sender<Option<LockValueBlock>>>>,
    anchors: Mutex<Vec<LockId>>,
}

impl LvbLocks {
    pub(super) fn new(sim: Arc<Simulation>, member: &Member) -> Self {
        Self { sim, member: member.downgrade(), requests: Mutex::default(), anchors: Mutex::default() }
    }

    pub(super) fn member(&self) -> Member {
        self.member.upgrade().unwrap()
    }

    pub(super) fn on_event(&self, event: &Output) -> bool {
        let Output::Granted { lock, value, .. } = event else { return false };
        self.requests.lock().remove(lock).map(|request| request.send(value.clone())).is_some()
    }

    async fn lock(&self, resource: usize, mode: Mode) -> (LockId, Option<LockValueBlock>) {
        let (name, (request, granted)) =
            (ResourceName { class: CLASS, number: resource as u64, generation: 0 }, oneshot::channel());
        let mut id = LockId(0);
        let build = |lock| {
            id = lock;
            self.requests.lock().insert(lock, request);
            Input::Request { lock, name, mode, flags: RequestFlags::default() }
        };
        self.member().new_lock(build).unwrap();
        (id, granted.await.unwrap())
    }

    /// Keeps the resources in existence until `LvbLocks::release`.
    pub(super) async fn anchor(&self) {
        for resource in 0..RESOURCES {
            let (lock, _) = self.lock(resource, Mode::Null).await;
            self.anchors.lock().push(lock);
            self.sim.lock_values.lock()[resource].anchors += 1;
        }
    }

    pub(super) fn release(&self) {
        let anchors = std::mem::take(&mut *self.anchors.lock());
        for (resource, lock) in anchors.into_iter().enumerate() {
            {
                let expected = &mut self.sim.lock_values.lock()[resource];
                expected.anchors -= 1;
                expected.stamp.take_if(|_| expected.anchors == 0);
            }
            self.member().lock(Input::Unlock { lock, value: None, payload: None }).unwrap();
        }
    }

    /// Checks the LVB of a resource and replaces it.
    pub(super) async fn exchange(&self, resource: usize, stamp: u32) {
        let (lock, value) = self.lock(resource, Mode::Exclusive).await;
        let found = value.filter(|value| value.valid).and_then(|value| value.bytes.first_chunk().copied());
        let expected = self.sim.lock_values.lock()[resource].stamp.replace(stamp);
        if expected.is_some() && found.map(u32::from_be_bytes) != expected {
            self.sim.expect_fault(format_args!("the value of lock {resource} was lost"));
        }
        self.member().lock(Input::Unlock { lock, value: Some(stamp.to_be_bytes().into()), payload: None }).unwrap();
    }
}
