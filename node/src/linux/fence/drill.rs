//! Implements `lunfs fence test`: a member simulates a hang, and its peers evict and fence it as after a real failure.
//!
//! A healthy node that is evicted confirms that itself, which would test no method. The victim therefore holds back its
//! cluster area I/O and its datagrams, and leaves its watchdog armed, until the request on the disk is withdrawn. Its
//! lease gate closes as in any stall, so a method that fails harms no data. To test the method `reboot`, the tester
//! has it stop systemd too.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use block::device::DeviceError;
use cluster::area::descriptor::Fences;
use cluster::area::heartbeat::Heartbeat;
use cluster::area::layout::SECTOR_BYTES;
use cluster::area::policy::TestRequest;
use cluster::area::ring::Event;
use cluster::engine::io::FenceMethodKind;
use cluster::engine::status::{MembershipRole, PeerStatus};
use cluster::epoch::{Epoch, FencingConfirmation};
use cluster::id::{NodeId, Nonce, SlotNo};
use control::ErrorReply;
use control::fence::FenceTest;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::watch;

use super::FencingMember;
use crate::linux::clock::now;
use crate::linux::reachability;
use crate::runtime::member::address;

/// Longest simulated hang without a watchdog: eviction, and two actions of a slow agent.
const HANG_MAX: Duration = Duration::from_secs(900);
/// Longest hang that a victim accepts, which covers the longest watchdog timeout.
const LIMIT_MAX: Duration = Duration::from_secs(2 * 3600);
/// The victim waits at least this long for a heartbeat of the tester, so that a slow tester and a short `dead_after` do
/// not end the test.
const ABANDONED_AFTER_MIN: Duration = Duration::from_secs(7);
/// Interval at which both sides check for progress.
const POLL: Duration = Duration::from_millis(100);
/// Time that a victim needs to resume, or a peer to write its event log, beyond a lease.
const SETTLE: Duration = Duration::from_secs(1);

const NO_RESET: &str =
    "its watchdog did not reset it. See the log of that node, and make the action of the device a reset";

/// This node's part in a fencing test.
#[derive(Debug, Default)]
pub(in crate::linux) struct Drill {
    is_hanging: watch::Sender<bool>,
    /// The last request that this node obeyed.
    obeyed: Mutex<Option<TestRequest>>,
    /// The test that this node runs.
    running: Mutex<Option<TestProgress>>,
}

/// What the tester has seen of its victim.
#[derive(Debug, Clone)]
struct TestProgress {
    victim: NodeId,
    evicted_at: Option<Instant>,
    fenced: Option<(FencingConfirmation, Instant)>,
    failures: Vec<String>,
}

impl Drill {
    /// Whether this node simulates a hang.
    pub(in crate::linux) fn is_hanging(&self) -> bool {
        *self.is_hanging.borrow()
    }

    /// Waits while this node simulates a hang.
    pub(in crate::linux) async fn resumed(&self) {
        if self.is_hanging() {
            self.is_hanging.subscribe().wait_for(|is_hanging| !is_hanging).await.ok();
        }
    }

    /// Records the victim's progress. Polling could miss the epoch that names the method.
    pub(in crate::linux) fn note_epoch(&self, epoch: &Epoch) {
        let mut running = self.running.lock();
        let Some(observed) = running.as_mut().filter(|observed| !epoch.has(observed.victim)) else { return };
        observed.evicted_at.get_or_insert_with(Instant::now);
        let victim = epoch.victims.iter().find(|victim| victim.node == observed.victim);
        if let Some((confirmation, _)) = victim.and_then(|victim| victim.fenced) {
            observed.fenced.get_or_insert((confirmation, Instant::now()));
        }
    }

    /// Records the first failures of fencing methods during a test.
    pub(super) fn note_failure(&self, error: &str) {
        if let Some(TestProgress { failures, .. }) = self.running.lock().as_mut()
            && failures.len() < 4
            && !failures.iter().any(|known| known == error)
        {
            failures.push(error.to_owned());
        }
    }
}

fn refusal(errno: Errno, message: String) -> ErrorReply {
    ErrorReply { errno: errno.raw_os_error(), message }
}

fn disk_failed(error: &DeviceError) -> ErrorReply {
    refusal(Errno::IO, format!("cannot access the cluster area: {error}"))
}

/// The name of a fencing method, or `None` for a confirmation that no method gave.
const fn method_of(confirmation: FencingConfirmation) -> Option<&'static str> {
    match confirmation {
        FencingConfirmation::Reservation => Some(super::RESERVATION),
        FencingConfirmation::Agent => Some(super::AGENT),
        FencingConfirmation::Exited => Some("same host"),
        FencingConfirmation::Watchdog => Some(super::WATCHDOG),
        FencingConfirmation::Silence => Some("silence"),
        FencingConfirmation::NewBoot => Some("reboot"),
        FencingConfirmation::Confirmed
        | FencingConfirmation::Drained
        | FencingConfirmation::DrainedInDoubt
        | FencingConfirmation::NeverStarted => None,
    }
}

impl FencingMember {
    /// Simulates a hang for as long as a request for this incarnation is on the disk.
    pub(super) async fn obey_test_request(&self) {
        let fencer = &self.fencer;
        let nonce = self.inspect(|node| node.membership().nonce());
        let stored = fencer.setup.lock().stored;
        let Some(request) = stored.test.filter(|request| request.victim == nonce) else { return };
        if fencer.drill.obeyed.lock().replace(request) == Some(request) {
            return;
        }
        tracing::warn!("lunfs fence test was run against this node; simulating a hang until it is fenced");
        fencer.drill.is_hanging.send_replace(true);
        if stored.wants_reset {
            match super::reboot::provoke_reset().await {
                Ok(()) => {
                    tracing::error!("the watchdog has not reset this machine, so the method reboot does not count")
                }
                Err(error) => tracing::error!(%error, "cannot stop systemd to test the watchdog"),
            }
        } else {
            let withdrawn = self.until_test_ends(request);
            tokio::time::timeout(LIMIT_MAX.min(Duration::from_secs(request.limit_s.into())), withdrawn).await.ok();
        }
        fencer.drill.is_hanging.send_replace(false);
        tracing::warn!("fencing test is over; resuming");
    }

    /// Waits until the request is withdrawn, or its node has written no heartbeat for `dead_after`.
    async fn until_test_ends(&self, request: TestRequest) {
        let dead_after = Duration::from_millis(self.inspect(|node| node.membership().dead_after()).as_ms().into());
        let mut sequence = None;
        let mut seen_at = Instant::now();
        while let Some(stored) = self.fencer.area.policy().await.ok().filter(|stored| stored.test == Some(request)) {
            if let Some((slot, nonce)) = stored.tester {
                let read_at = Instant::now();
                let latest = self.heartbeat_sequence(slot, nonce).await;
                if latest > sequence {
                    sequence = latest;
                    seen_at = Instant::now();
                } else if read_at - seen_at > dead_after.max(ABANDONED_AFTER_MIN) {
                    return tracing::warn!("the node that runs the fencing test has failed or unmounted");
                }
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn heartbeat_sequence(&self, slot: SlotNo, nonce: Nonce) -> Option<u64> {
        let area = &self.fencer.area;
        let offset = area.header().layout.slot(slot);
        let heartbeat =
            Heartbeat::decode(&area.header().seal, offset, &area.read_range(offset, SECTOR_BYTES).await.ok()?).ok()?;
        (heartbeat.nonce == nonce).then_some(heartbeat.sequence)
    }

    /// Has the member with this name or ID simulate a hang, and waits until it is fenced and recovered.
    pub(crate) async fn test_fencing(&self, name: &str) -> Result<FenceTest, ErrorReply> {
        self.refresh_fencing(super::setup::AgentCheck::IfChanged).await.map_err(|error| disk_failed(&error))?;
        let (victim, awaits_reboot) = self.choose_victim(name)?;
        let running = &self.fencer.drill.running;
        {
            let mut running = running.lock();
            if running.is_some() {
                return Err(refusal(Errno::BUSY, "another fencing test is running; wait for its end".to_owned()));
            }
            *running = Some(TestProgress { victim: victim.node, evicted_at: None, fenced: None, failures: Vec::new() });
        }
        let result = self.run_test(&victim, awaits_reboot).await;
        *running.lock() = None;
        result
    }

    /// The victim, and whether only the method `reboot` covers it.
    fn choose_victim(&self, name: &str) -> Result<(PeerStatus, bool), ErrorReply> {
        let (statuses, nonce) = self.statuses();
        let invalid = |problem: &str| refusal(Errno::INVAL, format!("{}: {problem}", name.escape_debug()));
        let matching: Vec<&PeerStatus> =
            statuses.iter().filter(|it| it.descriptor.name == name || it.node.to_string() == name).collect();
        let victim = match matching.as_slice() {
            [victim] => *victim,
            [] => return Err(invalid("no such node; see lunfs status")),
            _ => return Err(invalid("several nodes have this name; give the ID that lunfs status shows")),
        };
        let is_healthy = |it: &PeerStatus| it.part == MembershipRole::Member && !it.is_suspended && it.is_reachable;
        let own = statuses.iter().find(|it| it.node.nonce == nonce).filter(|_| statuses.iter().all(is_healthy));
        let own =
            own.ok_or_else(|| invalid("not tested, because a node has failed or is unreachable; see lunfs status"))?;
        if victim.node == own.node {
            return Err(invalid("a node cannot fence itself; run the test on another node"));
        }
        let awaits_reboot = self.methods_against(&own.descriptor, &victim.descriptor).is_empty();
        // The reset of this node's own machine would end the test.
        if awaits_reboot
            && (!victim.descriptor.fences.has(Fences::REBOOT) || own.descriptor.host.same_boot(&victim.descriptor.host))
        {
            return Err(invalid("this node has no fencing method against it; see lunfs fence show"));
        }
        if awaits_reboot && !victim.descriptor.fences.has(Fences::RESET_TEST) {
            return Err(invalid("its version of lunfs cannot test the method reboot; upgrade that node"));
        }
        Ok((victim.clone(), awaits_reboot))
    }

    async fn run_test(&self, victim: &PeerStatus, awaits_reboot: bool) -> Result<FenceTest, ErrorReply> {
        let area = &self.fencer.area;
        let name = &victim.descriptor.name;
        let limit = HANG_MAX + Duration::from_micros(victim.descriptor.watchdog.0);
        let limit_s = u32::try_from(limit.as_secs()).unwrap_or(u32::MAX);
        let request = TestRequest { victim: victim.node.nonce, id: crate::linux::random(), limit_s };
        let first_epoch = self.inspect(|node| node.membership().epoch().number);
        tracing::warn!(node = %name, "fencing test started");
        let tester = self.inspect(|node| node.membership().member());
        let requested = area.set_test_request(tester, request, awaits_reboot).await;
        let waited = match requested {
            Ok(()) => tokio::time::timeout(limit, self.wait_for_recovery(victim.node, awaits_reboot)).await,
            Err(ref error) => Ok(Err(format!("cannot write the request: {error}"))),
        };
        let recovered_at = Instant::now();
        let failed = |reason: &str| refusal(Errno::IO, format!("fencing test of node {name} failed: {reason}"));
        let outcome = async {
            let stopped_at =
                waited.map_err(|_| failed("timed out; the node resumes"))?.map_err(|reason| failed(&reason))?;
            let observed = self.fencer.drill.running.lock().clone().ok_or_else(|| failed("it was cancelled"))?;
            let fenced = match observed.fenced {
                None => {
                    self.logged_confirmation(victim, first_epoch).await.map(|confirmation| (confirmation, recovered_at))
                }
                fenced => fenced,
            };
            let (confirmation, fenced_at) = fenced.ok_or_else(|| failed("it left the cluster; see lunfs events"))?;
            let reason =
                if awaits_reboot { NO_RESET.to_owned() } else { format!("no method fenced it; {confirmation}") };
            let method = method_of(confirmation).ok_or_else(|| failed(&reason))?;
            if matches!(confirmation, FencingConfirmation::Agent | FencingConfirmation::Watchdog)
                && self.is_running(victim).await.map_err(|error| disk_failed(&error))?
            {
                if confirmation == FencingConfirmation::Agent {
                    let cause = "the machine was still running after a test";
                    self.fencer.failed_attempts.note_failure(FenceMethodKind::Agent, victim.node, name, cause);
                }
                return Err(failed(&format!(
                    "it counted as fenced ({confirmation}) but is still running. A real failure could corrupt the volume; \
                     correct the configuration of the {method}"
                )));
            }
            Ok((stopped_at, observed, method, fenced_at))
        };
        let outcome = outcome.await;
        area.withdraw_test_request().await.map_err(|error| disk_failed(&error))?;
        let (stopped_at, observed, method, fenced_at) = outcome?;
        let since_stop =
            |at: Instant| u64::try_from(at.saturating_duration_since(stopped_at).as_millis()).unwrap_or(u64::MAX);
        Ok(FenceTest {
            node: name.clone(),
            method: method.to_owned(),
            evicted_ms: since_stop(observed.evicted_at.unwrap_or(fenced_at)),
            fenced_ms: since_stop(fenced_at),
            recovered_ms: since_stop(recovered_at),
            failures: observed.failures,
        })
    }

    pub(super) fn lease(&self) -> Duration {
        Duration::from_millis(self.bounds().lease.as_ms().into())
    }

    /// Waits until the victim is gone from the epoch. Returns the time of its last heartbeat.
    async fn wait_for_recovery(&self, victim: NodeId, awaits_reboot: bool) -> Result<Instant, String> {
        let started = Instant::now();
        let mut stopped_at = None;
        let mut was_evicted = false;
        let response_limit = (self.policy_interval() + self.lease()) * 3;
        loop {
            let statuses = self.inspect(|node| node.membership().peer_statuses(now()));
            let Some(status) = statuses.into_iter().find(|status| status.node == victim) else {
                return Ok(stopped_at.unwrap_or(started));
            };
            let heartbeat_age = Duration::from_micros(status.heartbeat_age.0);
            if heartbeat_age >= self.lease() / 2 {
                stopped_at = stopped_at.or_else(|| Instant::now().checked_sub(heartbeat_age));
            } else if status.part == MembershipRole::Member {
                stopped_at = None;
            }
            was_evicted |= matches!(status.part, MembershipRole::Evicted { .. });
            if awaits_reboot && was_evicted && status.part == MembershipRole::Member {
                return Err(NO_RESET.to_owned());
            }
            if status.part == (MembershipRole::Evicted { is_blocked: true }) && !awaits_reboot {
                let failures = self.fencer.drill.running.lock().as_ref().map(|observed| observed.failures.join("; "));
                return Err(format!("no method could fence it, so it resumes. {}", failures.unwrap_or_default()));
            }
            if stopped_at.is_none() && started.elapsed() > response_limit {
                return Err("it ignored the request and was not fenced; upgrade lunfs on that node".to_owned());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Whether the machine of a recovered victim still runs. Withdraws the request if it does not reply.
    ///
    /// A victim replies to probes for as long as it hangs. Once it resumes, it may write no further heartbeat, so
    /// the disk is only a second source: it covers a firewall that drops the probes, and a daemon that was restarted.
    async fn is_running(&self, victim: &PeerStatus) -> Result<bool, DeviceError> {
        let key = &self.keys().current(&self.fencer.area.header().seal);
        let before = self.heartbeats_of_boot(victim).await?;
        let ping = |at| reachability::ping(key, victim.node.nonce, address(at));
        if join_all(victim.descriptor.addresses.iter().map(ping)).await.iter().any(Result::is_ok) {
            return Ok(true);
        }
        self.fencer.area.withdraw_test_request().await?;
        let started = Instant::now();
        while started.elapsed() < self.lease() + SETTLE {
            tokio::time::sleep(self.lease() / 5).await;
            if !self.heartbeats_of_boot(victim).await?.is_subset(&before) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The nonce and sequence number of each heartbeat from the victim's machine, unless that has rebooted.
    async fn heartbeats_of_boot(&self, victim: &PeerStatus) -> Result<BTreeSet<(Nonce, u64)>, DeviceError> {
        let heartbeats = self.fencer.area.active_heartbeats().await?.into_iter();
        let own = heartbeats.filter(|heartbeat| {
            heartbeat.nonce == victim.node.nonce || heartbeat.descriptor.host.same_boot(&victim.descriptor.host)
        });
        Ok(own.map(|heartbeat| (heartbeat.nonce, heartbeat.sequence)).collect())
    }

    /// The confirmation from the event log, for a tester that skipped the epoch that recorded it. Without an entry,
    /// the test fails.
    async fn logged_confirmation(&self, victim: &PeerStatus, first_epoch: u64) -> Option<FencingConfirmation> {
        tokio::time::sleep(self.lease() + SETTLE).await;
        let events = self.fencer.area.events().await.ok()?;
        let name = &victim.descriptor.name;
        let is_logged = |confirmation: &FencingConfirmation| {
            let texts =
                [name.clone(), format!("{name} ({})", victim.node)].map(|node| Event::fenced(&node, *confirmation));
            events.iter().any(|event| event.epoch > first_epoch && texts.contains(&event.text))
        };
        FencingConfirmation::ALL.into_iter().find(is_logged)
    }
}
