//! Gives the requester of a create its reference to the new file, while the server commits.
//!
//! A node may use an inode only if it has taken the iopen glock before any peer could free that inode. The server
//! therefore keeps its own reference, and calls the requester back. If the requester has the glock before the server
//! drops that reference, the reply is [`Reply::Created`], and the create needs no further call.

use std::collections::BTreeMap;

use futures_util::future::join;
use parking_lot::Mutex;

use super::wire::{Reply, Request};
use crate::error::FsError;
use crate::format::receipt::CallId;
use crate::fs::Fs;
use crate::glock::calls::IncomingCall;
use crate::glock::interrupt::unless_interrupted;
use crate::glock::service::Name;
use crate::ops::glimpse;
use crate::types::InodeNo;

/// This node's creates that are in flight, by slot. The file has a reference once its server has named it.
#[derive(Default)]
pub(super) struct NewFiles(Mutex<BTreeMap<usize, (CallId, Option<InodeNo>)>>);

/// A create in flight. Dropping it drops the reference.
pub(super) struct ExpectedFile<'a> {
    fs: &'a Fs,
    slot: usize,
}

impl ExpectedFile<'_> {
    /// Whether the server has named the file `number`. The caller then gets a reference of its own.
    pub(super) fn take(&self, number: u64) -> bool {
        let named = self.fs.shipping.new_files.0.lock().get(&self.slot).and_then(|(_, file)| *file);
        let Some(ino) = named.filter(|ino| ino.get() == number) else { return false };
        self.fs.volume.refs.take(ino);
        true
    }
}

impl Drop for ExpectedFile<'_> {
    fn drop(&mut self) {
        let removed = self.fs.shipping.new_files.0.lock().remove(&self.slot);
        if let Some((_, Some(ino))) = removed {
            self.fs.volume.refs.put(ino, 1);
        }
    }
}

impl Fs {
    /// Accepts a callback for the create `id`, whose slot the caller holds.
    pub(super) fn expect_file(&self, id: CallId) -> ExpectedFile<'_> {
        self.shipping.new_files.0.lock().insert(id.slot, (id, None));
        ExpectedFile { fs: self, slot: id.slot }
    }

    /// The requester's reply to [`Request::Pin`].
    pub(super) async fn pin_new_file(&self, ino: InodeNo, id: CallId) -> Result<Reply, FsError> {
        // The create can end before this call does.
        let _held = match self.shipping.new_files.0.lock().get_mut(&id.slot) {
            Some((expected, file @ None)) if *expected == id => {
                *file = Some(ino);
                self.volume.refs.take(ino);
                self.volume.refs.hold(ino)
            }
            _ => return Ok(Reply::Refused),
        };
        let pin = async { if mutant!(CreatedWithoutIopen) { Ok(()) } else { glimpse::pin(&self.volume, ino).await } };
        let expect_open = self.volume.glocks.service.kernel_caches().expect_open(Name::inode(ino));
        let (pinned, expected) = join(pin, unless_interrupted(expect_open)).await;
        pinned.and(expected)?;
        Ok(Reply::Exists)
    }

    /// Whether the requester of `call` has taken the iopen glock of `ino`.
    pub(super) async fn has_requester_pinned(&self, call: &dyn IncomingCall, ino: InodeNo, id: CallId) -> bool {
        let reply = self.bounded(self.ask(call.session(), Name::inode(ino), &Request::Pin { ino, id })).await;
        matches!(reply, Ok(Reply::Exists))
    }
}
