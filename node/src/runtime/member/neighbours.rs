//! Other nodes of this machine. Their processes are watched from the time they are members: the kernel tells at once when one exits.
#![allow(unsafe_code)] // The runtime takes descriptors on one's word.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use cluster::area::person::Host;
use cluster::engine::Engine;
use cluster::engine::io as membership;
use cluster::id::NodeId;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::task::AbortHandle;

use super::Member;
use crate::engine::io::Input;
use crate::linux::under_way::Notes;

/// The longest cache timeout of release 0.1.0, whose guardian invalidates only pages.
const OLD_TIMEOUT: Duration = Duration::from_millis(200);

/// Members and victims on this machine, each with the task that waits for its end.
#[derive(Debug, Default)]
pub(super) struct Neighbours(BTreeMap<NodeId, AbortHandle>);

impl Neighbours {
    /// Watches whoever is new in the epoch, and nobody who is not in it any more.
    pub(super) fn watch(&mut self, member: &Member, membership: &Engine) {
        let epoch = membership.epoch();
        self.0.retain(|node, task| {
            let stays = epoch.has(*node) || epoch.victims.iter().any(|victim| victim.node == *node);
            if !stays {
                task.abort();
            }
            stays
        });
        for node in epoch.members.iter().filter(|node| node.nonce != membership.nonce()) {
            let Some(host) = membership.person(node.nonce).map(|person| person.host) else { continue };
            if member.0.ladder.same_host().own.same_boot(&host) {
                let watched = || member.0.runtime.spawn(tell_exit(member.clone(), *node, host)).abort_handle();
                self.0.entry(*node).or_insert_with(watched);
            }
        }
    }

    /// The next life watches anew.
    pub(super) fn clear(&mut self) {
        std::mem::take(&mut self.0).into_values().for_each(|task| task.abort());
    }
}

/// Waits until the process of a node has exited, and says so.
async fn tell_exit(member: Member, node: NodeId, host: Host) {
    match exit(&member, host).await {
        Ok(in_doubt) => {
            crate::linux::supervisors::wait_for_exit(&host).await;
            tracing::info!(%node, writes_in_flight = in_doubt, "daemon of same-host peer exited");
            member.tell(Input::Membership(membership::Input::Exited { node, in_doubt }));
        }
        // It is found out by its silence.
        Err(error) => tracing::debug!(%node, %error, "cannot monitor the daemon of a same-host peer"),
    }
}

/// Waits for the exit; whether something of the process may still land.
async fn exit(member: &Member, host: Host) -> io::Result<bool> {
    let ladder = member.0.ladder.clone();
    let found = tokio::task::spawn_blocking(move || {
        // In this order: where the process is found afterwards, the notes were not those of another one with its number.
        let notes = Notes::of(host.pid);
        let process = ladder.same_host().open(&host).map_err(io::Error::other)?;
        Ok::<_, io::Error>(process.map(|process| (process, notes)))
    });
    let Some((process, notes)) = found.await.map_err(io::Error::other)?? else { return Ok(true) };
    // SAFETY: `process` owns its descriptor, and nothing replaces or closes that before the registration ends.
    let process = unsafe { AsyncFd::register_with_interest(process, Interest::READABLE) }?;
    process.readable().await?.retain_ready();
    tokio::time::sleep(OLD_TIMEOUT).await;
    // A note also stays set if no guardian has invalidated the kernel's caches. The wait for writes outlasts those.
    let guarded = tokio::task::spawn_blocking(move || {
        notes.wait_for_guardian();
        !notes.are_clear()
    });
    guarded.await.map_err(io::Error::other)
}
