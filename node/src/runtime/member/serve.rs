//! Carries out the membership engine's requests for the disk, the network and fencing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use block::device::{DeviceError, Operation};
use cluster::area::layout::SECTOR_BYTES;
use cluster::engine::io as membership;
use cluster::engine::steady::SteadyRead;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::{Member, State};
use crate::engine::io::Output;
use crate::fence::Target;
use crate::runtime::platform::Duty;

/// The interval between checks of a process that has not exited yet.
const EXIT_POLL: Duration = Duration::from_secs(1);
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Without its disk, a node fails ten requests a second, so most failures are not logged.
fn log_failure(action: &'static str, error: &impl std::fmt::Display) {
    static LOGGED: Mutex<BTreeMap<&str, Instant>> = Mutex::new(BTreeMap::new());
    let mut logged = LOGGED.lock();
    if logged.get(action).is_none_or(|at| at.elapsed() >= FAILURE_LOG_INTERVAL) {
        logged.insert(action, Instant::now());
        tracing::warn!(%error, "cannot {action} the cluster area");
    }
}

impl Member {
    /// Carries out one request of the membership, or queues one of its events for the client.
    pub(super) fn serve(&self, state: &mut State, output: membership::Output) {
        match output {
            membership::Output::Register { nonce } => self.spawn_request(async move |member| {
                member.fencer().register(member, nonce).await;
                Some(membership::Input::Registered)
            }),
            membership::Output::Write { token, place: offset, bytes } => {
                // Only a Paxos register is longer than one sector, and only its writes keep the watchdog armed. A late
                // one could overwrite the vote of the slot's next owner, whereas that owner just overwrites a late
                // heartbeat with its own.
                let is_register = u64::try_from(bytes.len()).is_ok_and(|len| len > SECTOR_BYTES);
                state.register_writes += u32::from(is_register);
                self.spawn_request(async move |member| {
                    member.0.fencer.resumed().await;
                    let result =
                        member.write_area(offset, &bytes).await.map_err(|error| member.area_failed("write", &error));
                    if is_register {
                        member.clock().spawn(member.clone().end_register_write(result.is_ok()));
                    }
                    Some(membership::Input::Written { token, result })
                });
            }
            membership::Output::Read { token, pieces } => self.spawn_request(async move |member| {
                member.0.fencer.resumed().await;
                let result = member.0.area.read(&pieces).await;
                Some(membership::Input::Read {
                    token,
                    result: result.map_err(|error| member.area_failed("read", &error)),
                })
            }),
            membership::Output::Send { .. } if self.0.fencer.is_hanging() => {}
            membership::Output::Send { to, message } => {
                let from = state.node.membership().nonce();
                let datagram = state.datagrams.next(&state.keys.current, from, to, message);
                self.0.network.send(&datagram, &state.addresses_of(to));
            }
            membership::Output::Fence { victim, method, descriptor } => self.spawn_request(async move |member| {
                let is_confirmed = member.fencer().fence(member, method, Target { node: victim, descriptor }).await;
                Some(membership::Input::Fenced { victim, method, is_confirmed })
            }),
            membership::Output::AskPower { node, descriptor } => self.spawn_request(async move |member| {
                let state = member.fencer().power_state(member, Target { node, descriptor }).await;
                Some(membership::Input::Power { node, state })
            }),
            membership::Output::AskGone { node, descriptor } => self.spawn_request(async move |member| {
                // The process may be exiting just now, or may exit once its last write has reached the disk.
                while !member.has_left() {
                    if member.fencer().has_exited(descriptor.host).await? {
                        return Some(membership::Input::Gone { node });
                    }
                    member.clock().sleep(EXIT_POLL).await;
                }
                None
            }),
            membership::Output::PetWatchdog => state.queue.push_duty(Duty::PetWatchdog),
            membership::Output::LeaseUntil { until } => {
                state.gate_until = until;
                state.is_drained &= state.is_leaving;
                state.queue.push_event(Output::Membership(membership::Output::LeaseUntil { until }));
            }
            membership::Output::Joined { node, epoch } => {
                match self.connect(node, state.keys.current) {
                    Ok(mesh) => {
                        state.streams.begin(mesh);
                        state.pass_keys_to_streams();
                    }
                    Err(error) => {
                        tracing::error!(%error, "cannot listen for peer connections; leaving the cluster");
                        // The client has not received `Joined`, so there is nothing to recover.
                        return self.spawn_request(async |_| Some(membership::Input::Leave { clean: false }));
                    }
                }
                state.queue.push_event(Output::Membership(membership::Output::Joined { node, epoch }));
            }
            membership::Output::Evicted { node, reason } => {
                state.streams.end();
                state.same_host_peers.clear();
                state.queue.push_event(Output::Membership(membership::Output::Evicted { node, reason }));
            }
            membership::Output::Left { clean } => {
                state.streams.end();
                state.same_host_peers.clear();
                state.has_left = true;
                state.act_if_drained();
                if state.node.membership().is_reverted() {
                    // The reservation key may belong to the machine of which this one is a clone.
                    self.0.fencer.on_reverted();
                } else {
                    state.queue.push_duty(Duty::GiveUpDisk { is_clean: clean });
                }
                state.queue.push_event(Output::Membership(membership::Output::Left { clean }));
            }
            event => {
                if let membership::Output::EpochChanged { epoch } = &event {
                    self.0.fencer.on_epoch(epoch);
                }
                if let membership::Output::Full(Some(full)) = &event {
                    tracing::warn!("{full}");
                }
                state.queue.push_event(Output::Membership(event));
            }
        }
    }

    /// Whether the machine was paused after the node has last checked its slot for a revert.
    pub(super) fn has_unchecked_pause(&self) -> bool {
        let pauses = self.0.clock.pauses();
        self.0.state.lock().checked_pauses < pauses
    }

    pub(super) fn is_reverted(&self) -> bool {
        self.inspect(|node| node.membership().is_reverted())
    }

    /// Writes to the cluster area, unless a pause has turned out to be a revert. A heartbeat would hide the revert, and
    /// make the peers conclude that the disk was rolled back.
    async fn write_area(&self, offset: u64, bytes: &[u8]) -> Result<(), DeviceError> {
        let pauses = self.0.clock.pauses();
        if self.has_unchecked_pause()
            && let Some(node) = self.inspect(|node| node.membership().member())
        {
            let slot = self.0.area.read(&[membership::Piece::Slot(node.slot)]).await?.concat();
            self.update(|state| {
                state.node.check_for_revert(node, &slot, self.now());
                state.checked_pauses = state.checked_pauses.max(pauses);
            });
        }
        if self.is_reverted() {
            return Err(DeviceError::Closed { operation: Operation::Write });
        }
        self.0.area.write(offset, bytes).await
    }

    /// Reads the ranges concurrently, and replies when all reads have ended.
    pub(super) fn read_steadily(&self, SteadyRead { token, ranges }: SteadyRead) {
        self.spawn_request(async move |member| {
            member.0.fencer.resumed().await;
            let reads = ranges.into_iter().map(|range| member.0.area.read_range(range.start, range.end - range.start));
            let result: Result<Vec<Vec<u8>>, DeviceError> =
                join_all(reads).await.into_iter().map(|read| read.map(|it| it.to_vec())).collect();
            Some(membership::Input::Read { token, result: result.map_err(|error| member.area_failed("read", &error)) })
        });
    }

    fn area_failed(&self, action: &'static str, error: &DeviceError) -> membership::IoFailed {
        log_failure(action, error);
        self.0.client.on_area_failure(self);
        membership::IoFailed
    }

    /// Runs `work` in a task, and passes the input that it returns to the node.
    pub(super) fn spawn_request<F>(&self, work: impl FnOnce(Self) -> F + Send + 'static)
    where
        F: Future<Output = Option<membership::Input>> + Send + 'static,
    {
        let member = self.clone();
        let work = work(self.clone());
        self.clock().spawn(async move {
            if let Some(input) = work.await {
                member.input(input);
            }
        });
    }

    /// Stops counting a completed register write. A failed one counts until it can no longer reach the disk.
    async fn end_register_write(self, has_succeeded: bool) {
        if !has_succeeded {
            self.clock().sleep(self.drain_time()).await;
        }
        self.update(|state| state.register_writes = state.register_writes.saturating_sub(1));
    }
}
