//! Runs a watch on all members of the cluster.

use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;

use super::wire::{Reply, Request};
use crate::fs::Fs;
use crate::glock::calls::{Delivery, Members, Session};
use crate::glock::service::Name;
use crate::types::InodeNo;
use crate::watch::WatchError;
use crate::watch::changes::Part;

/// How often a call is sent to a peer whose queue of calls is full, and the pause in between.
const ATTEMPTS_MAX: usize = 5;
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// No record takes more replies.
const REPLIES_MAX: usize = 1 << 16;

/// A watch on all members. It is *lost* when a member cannot run it, and when the membership changes.
pub(super) struct ClusterWatch {
    /// An inode that stays allocated meanwhile, so that no other watch has its number.
    id: InodeNo,
    /// `None` while the watch is lost.
    members: Mutex<Option<Members>>,
}

impl ClusterWatch {
    pub(super) const fn new(id: InodeNo) -> Self {
        Self { id, members: Mutex::new(None) }
    }

    pub(super) fn is_lost(&self) -> bool {
        self.members.lock().is_none()
    }

    /// Begins the watch without inodes, on the present members.
    pub(super) async fn begin(&self, fs: &Fs) {
        *self.members.lock() = fs.volume.glocks.service.calls().and_then(|channel| channel.members());
        self.send(fs, &Request::Begin).await;
    }

    /// Watches one batch of inodes. Even an empty one renews the watch.
    pub(super) async fn add(&self, fs: &Fs, inodes: &[InodeNo]) {
        self.send(fs, &Request::Add(inodes.to_vec())).await;
    }

    pub(super) async fn end(&self, fs: &Fs) {
        self.send(fs, &Request::End).await;
        *self.members.lock() = None;
    }

    pub(super) async fn send(&self, fs: &Fs, request: &Request) {
        self.collect(fs, request, &|_, _| {}).await;
    }

    /// Passes the changes in the replies to `note`. They are complete unless the watch is lost afterwards.
    pub(super) async fn collect(&self, fs: &Fs, request: &Request, note: &(dyn Fn(InodeNo, &Part<Vec<u8>>) + Sync)) {
        let Some(members) = self.members.lock().clone() else { return };
        let nodes = || [None].into_iter().chain(members.peers.iter().copied().map(Some));
        let exchange = async |peer| {
            for _ in 0..REPLIES_MAX {
                let reply = self.send_to(fs, peer, request).await?;
                reply.changes.iter().for_each(|(ino, part)| note(*ino, part));
                if !reply.has_more {
                    return Some(());
                }
            }
            None
        };
        let have_replied = join_all(nodes().map(exchange)).await.iter().all(Option::is_some);
        // A new member gets no glock before this node has entered its epoch.
        if !have_replied || fs.volume.glocks.service.calls().is_none_or(|channel| channel.epoch() != members.epoch) {
            *self.members.lock() = None;
            join_all(nodes().map(|peer| self.send_to(fs, peer, &Request::End))).await;
        }
    }

    /// Without `peer`, this node executes the request.
    async fn send_to(&self, fs: &Fs, peer: Option<Session>, request: &Request) -> Option<Reply> {
        let Some(peer) = peer else {
            return fs.unless_unmounting(fs.execute_watch_request(self.id.get(), request)).await?.ok();
        };
        let (channel, request) = (fs.volume.glocks.service.calls()?, request.encode(self.id.get()));
        for _ in 0..ATTEMPTS_MAX {
            match fs.unless_unmounting(channel.call(peer, Name::inode(self.id), &request)).await? {
                Delivery::Reply(bytes) if bytes.is_empty() => fs.volume.env.sleep(RETRY_DELAY).await,
                Delivery::Reply(bytes) => return Reply::decode(&bytes),
                Delivery::Unsent | Delivery::Lost => break,
            }
        }
        None
    }
}

impl Fs {
    /// The reply to a peer's call, if that is about a watch.
    pub(in crate::fs) async fn serve_watch_call(&self, request: &[u8]) -> Option<Vec<u8>> {
        let (id, request) = Request::decode(request)?;
        Some(Reply::encode(Box::pin(self.execute_watch_request(id, &request)).await.as_ref().ok()))
    }

    async fn execute_watch_request(&self, id: u64, request: &Request) -> Result<Reply, WatchError> {
        let (watches, env) = (&self.volume.glocks.watches, &self.volume.env);
        match request {
            Request::Begin => watches.begin(&**env, id)?,
            Request::Add(inodes) => watches.add(&**env, id, inodes)?,
            Request::Remove(inodes) => watches.remove(id, inodes)?,
            Request::Pause => {
                watches.pause(env, id).await?;
                return watches.collect(id, Reply::take_from);
            }
            Request::Resume => {
                watches.resume(id)?;
                return watches.collect(id, Reply::take_from);
            }
            Request::End => watches.end(id),
        }
        Ok(Reply::default())
    }
}
