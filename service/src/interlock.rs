//! Ties a node's membership to its supervisors: the membership may end only after the last supervisor has.

use tokio::sync::watch;

#[derive(Debug, Default)]
struct State {
    is_closed: bool,
    supervisors: usize,
}

/// Counts the supervisors of a node. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct Interlock(watch::Sender<State>);

/// Permits one supervisor. Drop it when nothing of the service is left.
#[derive(Debug)]
pub(crate) struct Permit(Interlock);

impl Interlock {
    /// Kills all services and permanently refuses new ones. Returns whether none is left.
    pub fn close(&self) -> bool {
        self.0.send_modify(|state| state.is_closed = true);
        self.0.borrow().supervisors == 0
    }

    /// Whether no service is left.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.0.borrow().supervisors == 0
    }

    /// Returns when no service is left.
    pub async fn idle(&self) {
        self.0.subscribe().wait_for(|state| state.supervisors == 0).await.ok();
    }

    pub(crate) async fn closed(&self) {
        self.0.subscribe().wait_for(|state| state.is_closed).await.ok();
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.borrow().is_closed
    }

    /// `None`: the interlock is closed.
    pub(crate) fn permit(&self) -> Option<Permit> {
        let is_granted = self.0.send_if_modified(|state| {
            state.supervisors += usize::from(!state.is_closed);
            !state.is_closed
        });
        is_granted.then(|| Permit(self.clone()))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.0.send_modify(|state| state.supervisors -= 1);
    }
}
