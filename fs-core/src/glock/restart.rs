//! Remembers the glocks for which an operation has restarted, so that it does not restart for them again.
//!
//! A transaction only try-locks further resource groups and the quota glock. If one is refused, the operation waits for
//! it while holding nothing, and restarts. A busy peer may have taken it back by then. The next attempt therefore first
//! takes all remembered glocks in the lock order, and holds them. Each restart adds one, so their number bounds the
//! restarts.
//!
//! As in [`crate::glock::interrupt`], the state is kept in a thread-local variable while the operation is polled.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;

use super::service::{Kind, Name};

/// More than a transaction can change. A search of a full volume meets more resource groups, and needs none of them.
const NAMES_MAX: usize = 64;

thread_local! {
    /// The glocks of the operation that this thread is polling, oldest first.
    static AWAITED: RefCell<Option<VecDeque<Name>>> = const { RefCell::new(None) };
}

/// Exchanges an operation's glocks with those of the thread, and exchanges them back when it is dropped.
struct Polling<'a>(&'a mut Option<VecDeque<Name>>);

impl<'a> Polling<'a> {
    fn begin(names: &'a mut Option<VecDeque<Name>>) -> Self {
        *names = AWAITED.replace(names.take());
        Self(names)
    }
}

impl Drop for Polling<'_> {
    fn drop(&mut self) {
        *self.0 = AWAITED.replace(self.0.take());
    }
}

/// Runs `attempts`, a loop that restarts after `Contended`, and remembers the glocks that it waits for.
pub(crate) fn remembering<F: Future>(mut attempts: Pin<&mut F>) -> impl Future<Output = F::Output> {
    let mut names = Some(VecDeque::new());
    std::future::poll_fn(move |context| {
        let _polling = Polling::begin(&mut names);
        attempts.as_mut().poll(context)
    })
}

/// Records that the current operation has waited for `name`, and is about to restart.
pub(crate) fn note(name: Name) {
    AWAITED.with_borrow_mut(|names| {
        if let Some(names) = names
            && matches!(name.kind, Kind::Rgrp | Kind::Quota)
            && !names.contains(&name)
        {
            if names.len() == NAMES_MAX {
                names.pop_front();
            }
            names.push_back(name);
        }
    });
}

/// The glocks for which the current operation has restarted, in ascending order of their numbers.
pub(crate) fn awaited() -> Vec<Name> {
    let mut names: Vec<Name> = AWAITED.with_borrow(|names| names.iter().flatten().copied().collect());
    names.sort_unstable();
    names
}

/// Called when the transaction that needed those glocks is past its last try-lock.
pub(crate) fn clear() {
    AWAITED.with_borrow_mut(|names| {
        if let Some(names) = names {
            names.clear();
        }
    });
}
