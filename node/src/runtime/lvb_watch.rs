//! Tells whether a failed node held the glock of a file exclusively, for files on which local programs hold file locks.
//!
//! Before this node demotes such a glock, it takes a null lock that keeps the lock value block (LVB) alive. It sets the
//! LVB to the current epoch unless the LVB is valid already. The lock manager invalidates an LVB when a node may have
//! failed with an exclusive lock, so a valid one proves that none has since that epoch.

use std::collections::BTreeMap;

use dlm::{Input, LockId, LockValueBlock, Mode, Output, RequestFlags};
use fs_core::glock::service::{Kind, Name};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::member::Member;
use crate::engine::bridge;

#[derive(Default)]
pub(super) struct LvbWatch {
    /// The null lock of each inode.
    null_locks: Mutex<BTreeMap<u64, LockId>>,
    /// The requests in flight. One that only reads the LVB has a channel for the result.
    requests: Mutex<BTreeMap<LockId, Option<oneshot::Sender<Option<LockValueBlock>>>>>,
}

impl LvbWatch {
    fn request(&self, member: &Member, number: u64, reader: Option<oneshot::Sender<Option<LockValueBlock>>>) {
        let request = |lock| {
            if reader.is_none() {
                self.null_locks.lock().insert(number, lock);
            }
            self.requests.lock().insert(lock, reader);
            let name = bridge::resource(Name { kind: Kind::Inode, number });
            Input::Request { lock, name, mode: Mode::Null, flags: RequestFlags { try_only: true, alternate: None } }
        };
        member.new_lock(request).ok();
    }

    /// Takes the null lock, before this node demotes the inode's glock. Returns the LVB to set if the glock has no
    /// valid one.
    pub(super) fn watch(&self, member: &Member, inode: u64) -> Vec<u8> {
        if !self.null_locks.lock().contains_key(&inode) {
            self.request(member, inode, None);
        }
        member.inspect(|node| node.membership().epoch().number).to_le_bytes().into()
    }

    /// The epoch after which no exclusive holder of the glock has failed, if that is known.
    pub(super) async fn intact_since(&self, member: &Member, inode: u64) -> Option<u64> {
        let (reader, value) = oneshot::channel();
        self.request(member, inode, Some(reader));
        let value = value.await.ok()?.filter(|value| value.valid)?;
        (*value.bytes).try_into().ok().map(u64::from_le_bytes)
    }

    /// Handles an event of the lock manager, and returns whether it concerned one of these locks.
    pub(super) fn on_event(&self, member: &Member, event: &Output) -> bool {
        let (Output::Granted { lock, .. } | Output::Refused { lock, .. }) = *event else { return false };
        let Some(reader) = self.requests.lock().remove(&lock) else { return false };
        match (event, reader) {
            (Output::Granted { value, .. }, Some(reader)) => {
                reader.send(value.clone()).ok();
                member.lock(Input::Unlock { lock, value: None, payload: None }).ok();
            }
            (Output::Granted { .. }, None) => {}
            _ => self.null_locks.lock().retain(|_, null_lock| *null_lock != lock),
        }
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.null_locks.lock().is_empty()
    }

    /// Unlocks the null lock of each inode for which `is_needed` is false.
    pub(super) fn retain(&self, member: &Member, is_needed: impl Fn(u64) -> bool) {
        let inodes: Vec<u64> = self.null_locks.lock().keys().copied().collect();
        for inode in inodes.into_iter().filter(|inode| !is_needed(*inode)) {
            let Some(lock) = self.null_locks.lock().remove(&inode) else { continue };
            // A request in flight becomes a read of the LVB, which `on_event` unlocks when it is granted.
            if let Some(reader) = self.requests.lock().get_mut(&lock) {
                *reader = Some(oneshot::channel().0);
                continue;
            }
            member.lock(Input::Unlock { lock, value: None, payload: None }).ok();
        }
    }
}
