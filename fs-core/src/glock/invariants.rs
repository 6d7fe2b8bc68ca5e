//! The invariants of the glock table that simulations check between two steps.

use std::sync::Arc;

use super::service::Mode;
use super::{Glocks, IDLE_MAX};

impl Glocks {
    /// Checks the invariants that hold whenever all operations are suspended. No other thread may use the table.
    pub(crate) fn check_invariants(&self) {
        self.demote_queue.check_invariants();
        let table = self.table.lock();
        invariant!(table.idle.len() <= IDLE_MAX, "the idle queue exceeds its limit");
        // Most glocks are unused. They have not changed since `put_glock` checked them for their last user.
        for (name, glock) in table.glocks.iter().filter(|(_, glock)| Arc::strong_count(glock) > 1) {
            let state = glock.state.lock();
            state.check(*name);
            invariant!(
                state.users == 0 || table.retained.get(*name).is_none(),
                "glock {name} is retained while in use"
            );
            invariant!(
                state.granted != Mode::Unlocked || state.working == 0 && !state.has_turn,
                "glock {name} is used without a grant"
            );
            invariant!(
                !state.is_demoting || state.has_exclusive_holder && state.granted != Mode::Unlocked,
                "glock {name} is being demoted without an exclusive holder, or without a grant"
            );
            // Only a holder keeps a demotion from running while the lock service converts the lock.
            invariant!(
                state.has_exclusive_holder || state.shared_holders > 0 || glock.request_mutex.try_lock().is_ok(),
                "glock {name} has a request in flight, but no holder"
            );
        }
    }
}
