//! The lock, the supervisor and the background checks of one service on this node.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};

use super::reload::Reload;
use crate::address::link::Links;
use crate::catalog::Service;
use crate::definition::Program;
use crate::group::Candidate;
use crate::locks::ExclusiveLock;
use crate::options::Spec;

const LINK_POLL: Duration = Duration::from_secs(1);
const SWEEP_EVERY: Duration = Duration::from_secs(10);
/// How long a new unit waits for a peer that does not read the catalog.
const PEER_RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The manager's side of a running supervisor.
pub(super) struct Instance {
    pub(super) spec: watch::Sender<Spec>,
    pub(super) is_managed: watch::Sender<bool>,
    /// Dropping it stops the service.
    pub(super) stop: Option<oneshot::Sender<()>>,
}

#[derive(Default)]
pub(super) struct Resources {
    /// Shared with the runner, so the lock outlives the supervisor whatever happens to the manager.
    pub(super) lock: Option<Arc<ExclusiveLock>>,
    /// The number of the first catalog read after the grant, and the time of the grant.
    grant: Option<(u64, Instant)>,
    pub(super) instance: Option<Instance>,
    /// The unit that is known not to run on this host without a supervisor, and the time of that finding.
    swept: Option<(Program, Instant)>,
    pub(super) is_sweeping: bool,
    /// The state of the link check and the time of its last result. `None` before the first and during each check.
    links: Option<(Links, Instant)>,
    is_checking_links: bool,
    pub(super) has_checked_links: bool,
}

impl Resources {
    pub(super) fn release(&mut self) {
        self.lock = None;
        self.grant = None;
    }

    /// Requests a read of the catalog once the lock is granted: the service may have been changed or removed meanwhile.
    pub(super) fn notice_grant(&mut self, reload: &mut Reload) {
        if self.grant.is_none() && self.lock.as_ref().is_some_and(|lock| lock.is_granted()) {
            self.grant = Some((reload.request(), Instant::now()));
        }
    }

    pub(super) fn may_start(&self, service: &Service, reload: &Reload, peers: &[Candidate<'_>]) -> bool {
        let Some((read, granted_at)) = self.grant else { return false };
        let program = &service.definition.program;
        // A peer publishes no entry until it has stopped a unit that the operator had started there.
        let has_swept = |peer: &Candidate<'_>| {
            if peer.status.revision < service.reset_at {
                granted_at.elapsed() >= PEER_RELOAD_TIMEOUT
            } else {
                peer.status.entries.contains_key(&service.key())
            }
        };
        reload.is_completed(read)
            && self.is_swept(program)
            && (matches!(program, Program::Command(_)) || peers.iter().all(has_swept))
    }

    pub(super) fn is_swept(&self, program: &Program) -> bool {
        matches!(program, Program::Command(_)) || self.swept.as_ref().is_some_and(|(swept, _)| swept == program)
    }

    /// Returns whether to begin a *sweep* now, which stops the unit if it is active on this host without a supervisor.
    pub(super) fn begin_sweep(&mut self, program: &Program) -> bool {
        let is_due = matches!(program, Program::Unit(_))
            && self.instance.is_none()
            && !self.is_sweeping
            && self.swept.as_ref().is_none_or(|(swept, at)| swept != program || at.elapsed() >= SWEEP_EVERY);
        self.is_sweeping |= is_due;
        is_due
    }

    pub(super) fn end_sweep(&mut self, program: Program) {
        self.swept = Some((program, Instant::now()));
        self.is_sweeping = false;
    }

    /// Returns the state for a link check, if one is due.
    pub(super) fn begin_link_check(&mut self) -> Option<Links> {
        if self.is_checking_links || self.links.as_ref().is_some_and(|(_, at)| at.elapsed() < LINK_POLL) {
            return None;
        }
        self.is_checking_links = true;
        Some(self.links.take().map(|(links, _)| links).unwrap_or_default())
    }

    pub(super) fn end_link_check(&mut self, links: Links) {
        self.links = Some((links, Instant::now()));
        self.is_checking_links = false;
        self.has_checked_links = true;
    }

    /// Whether no background check is running. Its result could otherwise reach a later service of the same name.
    pub(super) const fn is_quiet(&self) -> bool {
        !self.is_sweeping && !self.is_checking_links
    }
}
