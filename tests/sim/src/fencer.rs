//! The fencing method of a run, applied to the simulated disk and machines.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster::area::descriptor::{Fences, HostProcess};
use cluster::engine::io::{self as membership, FenceMethodKind, PowerState};
use cluster::epoch::Epoch;
use cluster::id::{Nonce, Span};
use futures_util::future::BoxFuture;
use node::engine::io::Input;
use node::fence::Target;
use node::runtime::member::Member;
use node::runtime::platform::{Duty, FenceMethodStatus, Fencer};

use super::disk::LATE_MAX;
use super::executor::{MS, SECOND};
use super::faults;
use super::network::machine_at;
use super::process::{Caches, Process};
use super::simulation::Fencing;

const BOOT_GRACE: u64 = 10 * SECOND;

pub(super) struct Methods(pub(super) Arc<Process>);

impl Methods {
    fn find(&self, host: &HostProcess) -> Option<Arc<Process>> {
        self.0.sim.processes().into_iter().find(|process| process.pid == host.pid)
    }
}

impl Fencer for Methods {
    fn host(&self) -> HostProcess {
        self.0.host
    }

    fn trusts_silence(&self) -> bool {
        false
    }

    fn register(self: Arc<Self>, member: Member, nonce: Nonce) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let sim = &self.0.sim;
            sim.sleep_between(0, 5 * MS).await;
            self.0.key.store(nonce.0, Ordering::Relaxed);
            let fences = match sim.plan.fencing {
                Fencing::Reservation => Fences::SAME_HOST.with(Fences::RESERVATION),
                Fencing::Agent => Fences::SAME_HOST.with(Fences::AGENT),
                Fencing::None | Fencing::SameHost => Fences::SAME_HOST,
            };
            let has_agent = sim.plan.fencing == Fencing::Agent;
            member.handle_input(Input::Membership(membership::Input::Equipped {
                fences,
                watchdog: Span(0),
                has_agent,
            }));
        })
    }

    fn fence(self: Arc<Self>, _: Member, method: FenceMethodKind, target: Target) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            let (sim, host) = (&self.0.sim, &target.descriptor.host);
            sim.sleep_between(MS, 500 * MS).await;
            tracing::info!(node = %target.node, method = %method, "fencing");
            match method {
                // The real methods fail at times too, and the membership tries again.
                _ if sim.chance(5) => return false,
                FenceMethodKind::Reservation => {
                    sim.count("preemptions");
                    sim.disk.preempt(target.node.nonce.0);
                }
                FenceMethodKind::Agent => {
                    let machine = machine_at((*target.descriptor.addresses[0].ip()).into());
                    if machine == self.0.machine {
                        return false;
                    }
                    sim.count("fence agent runs");
                    faults::reboot(sim, machine);
                }
                FenceMethodKind::SameHost => {
                    if !self.0.host.same_boot(host) {
                        return false;
                    }
                    self.find(host).inspect(|process| process.kill());
                    sim.until(5 * MS, || self.find(host).is_none()).await;
                }
            }
            true
        })
    }

    fn power_state(self: Arc<Self>, _: Member, target: Target) -> BoxFuture<'static, PowerState> {
        Box::pin(async move {
            let (sim, machine) = (&self.0.sim, machine_at((*target.descriptor.addresses[0].ip()).into()));
            sim.sleep_between(MS, 300 * MS).await;
            if sim.machines.lock()[machine].booted_at > sim.now() { PowerState::Off } else { PowerState::On }
        })
    }

    fn has_exited(self: Arc<Self>, process: HostProcess) -> BoxFuture<'static, Option<bool>> {
        Box::pin(async move { self.0.host.same_boot(&process).then(|| self.find(&process).is_none()) })
    }

    fn wait_for_exit(self: Arc<Self>, process: HostProcess) -> BoxFuture<'static, io::Result<bool>> {
        Box::pin(async move {
            let (Some(peer), sim) = (self.find(&process), &self.0.sim) else { return Ok(true) };
            sim.until(100 * MS, || self.find(&process).is_none() && *peer.caches.lock() != Caches::Guarded).await;
            Ok(*peer.caches.lock() == Caches::InDoubt
                || peer.write_failed_at.lock().is_some_and(|at| at + LATE_MAX > sim.now()))
        })
    }

    /// There is no watchdog, and a key needs no removal.
    fn perform(self: Arc<Self>, _: Member, duty: Duty) -> BoxFuture<'static, ()> {
        if duty == (Duty::GiveUpDisk { is_clean: false }) {
            self.0.sim.expect_fault(format_args!("process {} could not leave cleanly", self.0.pid));
        }
        Box::pin(self.0.sim.sleep_between(0, 100))
    }

    fn is_watchdog_disarmed(&self) -> bool {
        false
    }

    fn boot_grace(&self) -> Option<Duration> {
        let booted_at = self.0.sim.machines.lock()[self.0.machine].booted_at;
        (booted_at + BOOT_GRACE).checked_sub(self.0.sim.now()).map(Duration::from_micros)
    }

    fn on_epoch(&self, epoch: &Epoch) {
        tracing::debug!(?epoch);
        if epoch.victims.iter().any(|victim| victim.fenced.is_some()) {
            self.0.sim.recovery.notify_waiters();
        }
    }

    fn findings(&self) -> Vec<FenceMethodStatus> {
        Vec::new()
    }
}
