//! Implements a node's [`Fencer`] with the fencing methods of this host.
#![allow(unsafe_code)] // Registering a descriptor with tokio.

use std::any::Any;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use block::aio::Veto;
use cluster::area::descriptor::HostProcess;
use cluster::engine::io::{self as membership, FenceMethodKind, PowerState};
use cluster::epoch::Epoch;
use cluster::id::{NodeId, Nonce};
use futures_util::future::BoxFuture;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::{FenceMethodStatus, HostFencer, Method, follow, power, reserve};
use crate::fence::Target;
use crate::linux::clock::now;
use crate::linux::in_flight::Notes;
use crate::linux::pause_notes::PauseNote;
use crate::linux::{address_space, boot, reverts, supervisors};
use crate::runtime::member::Member;
use crate::runtime::platform::{Duty, Fencer};

/// The interval at which the state of a victim is polled.
const POLL: Duration = Duration::from_secs(1);

/// A member together with the fencing methods of this host.
#[derive(Clone)]
pub(in crate::linux) struct FencingMember {
    member: Member,
    pub(super) fencer: Arc<HostFencer>,
}

impl std::ops::Deref for FencingMember {
    type Target = Member;

    fn deref(&self) -> &Member {
        &self.member
    }
}

impl FencingMember {
    /// `None`: the member has another fencer.
    pub(super) fn of(member: &Member) -> Option<Self> {
        let fencer: Arc<dyn Any + Send + Sync> = member.fencer();
        Some(Self { member: member.clone(), fencer: fencer.downcast().ok()? })
    }

    /// Waits while the victim's machine may be booting, so that it can report its reboot before an agent powers it off.
    /// Returns whether the victim still needs fencing.
    async fn wait_out_boot_grace(&self, victim: NodeId) -> bool {
        let may_be_booting = !self.inspect(|node| node.membership().has_seen_alive(victim));
        while may_be_booting && self.fencer.boot_grace().is_some() && self.is_unfenced(victim) {
            tokio::time::sleep(POLL).await;
        }
        self.is_unfenced(victim)
    }

    pub(super) fn is_unfenced(&self, victim: NodeId) -> bool {
        self.inspect(|node| node.membership().epoch().unfenced().any(|unfenced| unfenced == victim))
    }

    /// Performs a duty of the membership engine. Blocks.
    fn perform(&self, duty: Duty) {
        let fencer = &self.fencer;
        match (duty, fencer.watchdog()) {
            (Duty::PetWatchdog, Some(watchdog)) => {
                // Checked right before petting, because this process may have been stopped since the request.
                if !self.inspect(|node| node.membership().may_pet(now())) {
                    return;
                }
                if let Err(error) = watchdog.pet() {
                    tracing::error!(%error, "cannot arm the watchdog; leaving the cluster");
                    // No write is in flight: the watchdog was not armed, so the lease gate is closed.
                    self.input(membership::Input::Leave { clean: false });
                }
            }
            (Duty::DisarmWatchdog, _) if fencer.drill.is_hanging() => {}
            (Duty::DisarmWatchdog, Some(watchdog)) => {
                watchdog.disarm().unwrap_or_else(
                    |error| tracing::error!(%error, "cannot disarm the watchdog; it will reset this host"),
                );
            }
            (Duty::GiveUpDisk { is_clean }, _) => fencer.reserver.leave(is_clean),
            (Duty::PetWatchdog | Duty::DisarmWatchdog, None) => {}
        }
    }
}

impl HostFencer {
    /// Starts the tasks that keep the methods of `member` up to date.
    pub(in crate::linux) fn maintain(self: Arc<Self>, member: &Member) {
        let member = FencingMember { member: member.clone(), fencer: self };
        if member.fencer.reserver.has_disk() {
            tokio::spawn(reserve::watch(member.clone()));
        }
        tokio::spawn(power::mark_unfenced_boots(member.clone()));
        tokio::spawn(follow::follow_policy(member));
    }
}

impl Fencer for HostFencer {
    fn host(&self) -> HostProcess {
        self.same_host.own
    }

    fn trusts_silence(&self) -> bool {
        matches!(self.options.method, Method::Lease) || self.setup.lock().stored.policy.silence
    }

    fn register(self: Arc<Self>, member: Member, nonce: Nonce) -> BoxFuture<'static, ()> {
        Box::pin(async move { FencingMember { member, fencer: self }.set_up_incarnation(nonce).await })
    }

    fn fence(self: Arc<Self>, member: Member, method: FenceMethodKind, target: Target) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            let member = FencingMember { member, fencer: Arc::clone(&self) };
            if method == FenceMethodKind::Agent && !member.wait_out_boot_grace(target.node).await {
                return false;
            }
            let host = target.descriptor.host;
            let is_fenced = self.run_method(&member, method, target).await;
            if is_fenced && method == FenceMethodKind::SameHost {
                wait_for_remains(&host).await;
            }
            is_fenced
        })
    }

    fn power_state(self: Arc<Self>, member: Member, target: Target) -> BoxFuture<'static, PowerState> {
        Box::pin(async move { FencingMember { member, fencer: self }.ask_power(target).await })
    }

    fn finish(self: Arc<Self>, member: Member) -> BoxFuture<'static, ()> {
        Box::pin(FencingMember { member, fencer: self }.finish_power_cycles())
    }

    fn has_exited(self: Arc<Self>, process: HostProcess) -> BoxFuture<'static, Option<bool>> {
        Box::pin(async move {
            let has_exited =
                tokio::task::spawn_blocking(move || self.same_host.has_exited(&process)).await.ok()?.ok()?;
            if has_exited {
                wait_for_remains(&process).await;
            }
            Some(has_exited)
        })
    }

    fn wait_for_exit(self: Arc<Self>, process: HostProcess) -> BoxFuture<'static, io::Result<bool>> {
        Box::pin(async move {
            let may_have_writes = wait_for_daemon_exit(self, process).await?;
            wait_for_remains(&process).await;
            Ok(may_have_writes)
        })
    }

    fn perform(self: Arc<Self>, member: Member, duty: Duty) -> BoxFuture<'static, ()> {
        let member = FencingMember { member, fencer: self };
        Box::pin(async move { drop(tokio::task::spawn_blocking(move || member.perform(duty)).await) })
    }

    fn is_watchdog_disarmed(&self) -> bool {
        self.watchdog().is_some_and(|watchdog| !watchdog.is_armed())
    }

    fn boot_grace(&self) -> Option<Duration> {
        boot::PEER_BOOT_GRACE.checked_sub(self.began.elapsed()).filter(|_| boot::is_recent())
    }

    fn boot_wait(&self) -> Option<Duration> {
        boot::is_recent().then_some(boot::MOUNT_WAIT)
    }

    fn on_reverted(&self) {
        reverts::record(&self.area);
        PauseNote::Reverted.write(&self.area);
    }

    fn on_evicted_during_pause(&self) {
        PauseNote::Evicted.write(&self.area);
    }

    fn is_hanging(&self) -> bool {
        self.drill.is_hanging()
    }

    fn resumed(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.drill.resumed())
    }

    fn on_epoch(&self, epoch: &Epoch) {
        self.drill.note_epoch(epoch);
        self.failed_attempts.note_epoch(epoch);
    }

    /// A method whose last attempt has failed counts as unavailable.
    fn findings(&self) -> Vec<FenceMethodStatus> {
        let mut findings = self.probed_findings();
        for (method, failure) in self.failed_attempts.all() {
            if let Some(finding) = findings.iter_mut().find(|finding| finding.method == method) {
                finding.answer = Err(format!("{method}: {failure}"));
            }
        }
        findings
    }
}

/// Waits for the AIO writes and the service supervisors of a daemon, which can outlive its exit.
async fn wait_for_remains(daemon: &HostProcess) {
    address_space::wait_for_end(daemon).await;
    supervisors::wait_for_exit(daemon).await;
}

/// Waits for the exit of the daemon `host`. Returns whether one of its writes may still reach the disk.
async fn wait_for_daemon_exit(fencer: Arc<HostFencer>, host: HostProcess) -> io::Result<bool> {
    let found = tokio::task::spawn_blocking(move || {
        // In this order: if the process is found afterwards, the notes do not belong to another process with its PID.
        let notes = Notes::of(host.pid);
        let process = fencer.same_host.open(&host).map_err(io::Error::other)?.map(OwnedFd::from);
        let veto = || (!address_space::is_registered(&host)).then(Veto::impose);
        Ok::<_, io::Error>(process.map(|process| (process, notes, veto())))
    });
    let Some((process, notes, _veto)) = found.await.map_err(io::Error::other)?? else { return Ok(true) };
    // SAFETY: `process` owns its descriptor, and nothing replaces or closes that before the registration ends.
    let process = unsafe { AsyncFd::register_with_interest(process, Interest::READABLE) }?;
    process.readable().await?.retain_ready();
    // A note also stays set if no guardian has invalidated the kernel's caches. The wait for writes then outlasts their
    // timeouts.
    let guarded = tokio::task::spawn_blocking(move || {
        notes.wait_for_guardian();
        !notes.are_clear()
    });
    guarded.await.map_err(io::Error::other)
}
