//! Remembers the fencing methods whose last attempt has failed. A probe cannot tell that an agent may query a machine
//! but not power it off, so the status reports the failure until the method has worked or is set up again.

use std::collections::BTreeMap;

use cluster::engine::io::FenceMethodKind;
use cluster::epoch::{Epoch, FencingConfirmation};
use cluster::id::NodeId;
use parking_lot::Mutex;

use super::methods::COULD_NOT_FENCE;
use super::{AGENT, RESERVATION};

/// A method and the name of a node. Each machine can have a fence device of its own.
type Attempt = (&'static str, String);

/// For each failed attempt, the victim and the cause.
#[derive(Default)]
pub(super) struct FailedAttempts(Mutex<BTreeMap<Attempt, (NodeId, String)>>);

/// `None` for a same-host kill, whose failure says something about the victim and not about the method.
const fn name_of(method: FenceMethodKind) -> Option<&'static str> {
    match method {
        FenceMethodKind::Reservation => Some(RESERVATION),
        FenceMethodKind::Agent => Some(AGENT),
        FenceMethodKind::SameHost => None,
    }
}

impl FailedAttempts {
    pub(super) fn note_failure(&self, method: FenceMethodKind, victim: NodeId, victim_name: &str, error: &str) {
        let Some(method) = name_of(method) else { return };
        let cause = error.strip_prefix(&format!("{method}: ")).unwrap_or(error);
        self.0.lock().insert((method, victim_name.to_owned()), (victim, cause.to_owned()));
    }

    pub(super) fn note_success(&self, method: FenceMethodKind, victim_name: &str) {
        self.0.lock().retain(|(failed, name), _| (Some(*failed), name.as_str()) != (name_of(method), victim_name));
    }

    /// Drops a failure if a peer has fenced that victim by the same method. A fence device may refuse a second session.
    pub(super) fn note_epoch(&self, epoch: &Epoch) {
        for victim in &epoch.victims {
            let method = match victim.fenced {
                Some((FencingConfirmation::Reservation, _)) => RESERVATION,
                Some((FencingConfirmation::Agent, _)) => AGENT,
                _ => continue,
            };
            self.0.lock().retain(|(failed, _), (node, _)| (*failed, *node) != (method, victim.node));
        }
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    /// Each method with the description of a failure.
    pub(super) fn all(&self) -> Vec<(&'static str, String)> {
        let failures = self.0.lock();
        failures
            .iter()
            .map(|((method, name), (_, cause))| (*method, format!("{COULD_NOT_FENCE} {name}: {cause}")))
            .collect()
    }
}
