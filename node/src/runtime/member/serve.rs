//! What the membership wants of disk, network and fencing.

use std::time::Duration;

use cluster::area::layout::SECTOR_BYTES;
use cluster::engine::io as membership;
use cluster::fence::Target;
use cluster::id::NodeId;

use super::news::Duty;
use super::{Member, State};
use crate::engine::io::{Input, Output};

/// How long until a process that has not exited yet is looked at again.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

impl Member {
    /// Does what the membership asks for; what it says is the client's.
    pub(super) fn serve(&self, state: &mut State, output: membership::Output) {
        match output {
            membership::Output::Register { nonce } => self.later(async move |member| {
                member.equip(nonce).await;
                Some(membership::Input::Registered)
            }),
            membership::Output::Write { token, place, bytes } => {
                // What is longer than a beat or a claim is a register. Beats may land late.
                let is_register = u64::try_from(bytes.len()).is_ok_and(|len| len > SECTOR_BYTES);
                state.register_writes += u32::from(is_register);
                self.later(async move |member| {
                    member.0.ladder.drill().resumed().await;
                    let result = member.0.area.write(place, &bytes).await;
                    let failed = result.inspect_err(|error| tracing::warn!(%error, "cannot write the cluster area"));
                    let result = failed.map_err(|_| membership::IoFailed);
                    if is_register {
                        member.0.runtime.spawn(member.clone().register_written(result.is_ok()));
                    }
                    Some(membership::Input::Written { token, result })
                });
            }
            membership::Output::Read { token, pieces } => self.later(async move |member| {
                member.0.ladder.drill().resumed().await;
                let result = member.0.area.read(&pieces).await;
                let failed = result.inspect_err(|error| tracing::warn!(%error, "cannot read the cluster area"));
                Some(membership::Input::Read { token, result: failed.map_err(|_| membership::IoFailed) })
            }),
            membership::Output::Send { .. } if self.0.ladder.drill().is_hanging() => {}
            membership::Output::Send { to, message } => {
                let from = state.node.membership().nonce();
                let datagram = state.hints.next(&self.0.area.header().seal.key, from, to, message);
                self.0.sockets.send(&datagram, &state.addresses_of(to));
            }
            membership::Output::Fence { victim, rung, person } => self.later(async move |member| {
                if rung == membership::Rung::Agent && !member.is_due(victim).await {
                    return Some(membership::Input::Fenced { victim, rung, proven: false });
                }
                let target = Target { node: victim, person };
                let proven = member.0.ladder.clone().fence(rung, target.clone()).await;
                if proven && rung == membership::Rung::SameHost {
                    crate::linux::supervisors::wait_for_exit(&target.person.host).await;
                }
                if proven && rung == membership::Rung::Agent {
                    member.0.runtime.spawn(member.clone().switch_on(target));
                }
                Some(membership::Input::Fenced { victim, rung, proven })
            }),
            membership::Output::AskGone { node, person } => self.later(async move |member| {
                // It may be exiting just now, or after its last write has landed.
                while !member.0.state.lock().is_over {
                    let (ladder, host) = (member.0.ladder.clone(), person.host);
                    match tokio::task::spawn_blocking(move || ladder.same_host().has_exited(&host)).await {
                        Ok(Ok(true)) => {
                            crate::linux::supervisors::wait_for_exit(&host).await;
                            return Some(membership::Input::Gone { node });
                        }
                        Ok(Ok(false)) => tokio::time::sleep(LOOK_AGAIN).await,
                        _ => return None,
                    }
                }
                None
            }),
            membership::Output::PetWatchdog => state.queue.first_do(Duty::PetWatchdog),
            membership::Output::LeaseUntil { until } => {
                state.gate_until = until;
                state.is_quiet &= state.is_leaving;
                state.queue.tell(Output::Membership(membership::Output::LeaseUntil { until }));
            }
            membership::Output::Joined { node, epoch } => {
                match self.connect(node) {
                    Ok(mesh) => state.streams.begin(mesh),
                    Err(error) => {
                        tracing::error!(%error, "cannot listen for peer connections; leaving the cluster");
                        // The client has not heard of it, so there is nothing to be recovered.
                        return self.later(async |_| Some(membership::Input::Leave { clean: false }));
                    }
                }
                state.queue.tell(Output::Membership(membership::Output::Joined { node, epoch }));
            }
            membership::Output::Expelled { node, reason } => {
                state.streams.end();
                state.neighbours.clear();
                state.queue.tell(Output::Membership(membership::Output::Expelled { node, reason }));
            }
            membership::Output::Left { clean } => {
                state.streams.end();
                state.neighbours.clear();
                state.is_over = true;
                state.rest();
                if self.0.ladder.has_disk() {
                    state.queue.first_do(Duty::GiveUpDisk { is_clean: clean });
                }
                state.queue.tell(Output::Membership(membership::Output::Left { clean }));
            }
            news => {
                if let membership::Output::EpochChanged { epoch } = &news {
                    self.0.ladder.drill().note_epoch(epoch);
                }
                if let membership::Output::Full(Some(full)) = &news {
                    tracing::warn!("{full}");
                }
                state.queue.tell(Output::Membership(news));
            }
        }
    }

    /// An agent would switch off machines that are just starting: they are given the time to say so. Whether it is still needed.
    async fn is_due(&self, victim: NodeId) -> bool {
        while self.others_come_within().is_some() && self.is_unproven(victim) {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        self.is_unproven(victim)
    }

    fn is_unproven(&self, victim: NodeId) -> bool {
        self.look(|node| {
            node.membership()
                .epoch()
                .victim(victim.slot)
                .is_some_and(|found| found.node == victim && found.fenced.is_none())
        })
    }

    /// An agent has switched off the machine of a victim. It may come back when nobody wants to switch it off any more.
    async fn switch_on(self, target: Target) {
        while self.is_unproven(target.node) {
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        let lease = self.look(|node| node.membership().epoch().lease);
        tokio::time::sleep(Duration::from_millis(lease.as_ms().into())).await;
        self.0.ladder.clone().switch_on(target).await;
    }

    /// Does something that takes time, and tells the node what came of it.
    pub(super) fn later<F>(&self, work: impl FnOnce(Self) -> F + Send + 'static)
    where
        F: Future<Output = Option<membership::Input>> + Send + 'static,
    {
        let member = self.clone();
        let work = work(self.clone());
        self.0.runtime.spawn(async move {
            if let Some(input) = work.await {
                member.tell(Input::Membership(input));
            }
        });
    }

    /// A write of a register was answered. One that has failed may land all the same, for a while.
    async fn register_written(self, is_done: bool) {
        if !is_done {
            let drain = self.look(|node| node.membership().epoch().lease.times().drain());
            tokio::time::sleep(Duration::from_micros(drain.0)).await;
        }
        self.with(|state| state.register_writes = state.register_writes.saturating_sub(1));
    }
}
