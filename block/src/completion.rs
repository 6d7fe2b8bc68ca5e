//! Lets the thread that completes a request also run the task that waits for it, which saves waking another thread.
//!
//! A waker may be called with any lock held, so it cannot poll its task. It passes the poll to [`defer`] instead.

use std::cell::RefCell;

type Work = Box<dyn FnOnce()>;

thread_local! {
    /// `Some` while this thread is in `notify`. The inner value is the work that a waker has deferred, if any.
    static DEFERRED: RefCell<Option<Option<Work>>> = const { RefCell::new(None) };
}

/// If this thread is waking the task of a completed device request, it calls `work(argument)` afterwards, with no lock
/// held. `work` must be brief and must not block: other completions may wait for it.
///
/// # Errors
/// Returns `argument` if the thread is doing anything else, or has deferred work already.
pub fn defer<T: 'static>(argument: T, work: fn(T)) -> Result<(), T> {
    DEFERRED.with_borrow_mut(|deferred| match deferred {
        Some(slot @ None) => {
            *slot = Some(Box::new(move || work(argument)));
            Ok(())
        }
        _ => Err(argument),
    })
}

/// Calls `wake`, and then the work that it has deferred.
pub(crate) fn notify(wake: impl FnOnce()) {
    DEFERRED.set(Some(None));
    wake();
    if let Some(work) = DEFERRED.take().flatten() {
        work();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, Sender};

    use super::*;

    #[test]
    fn only_one_work_is_deferred_and_it_runs_after_the_wakeup() {
        let (sender, events) = mpsc::channel();
        let work: fn(Sender<bool>) = |sender| sender.send(defer((), drop).is_ok()).unwrap();
        assert!(defer(sender.clone(), work).is_err());
        notify(|| {
            assert!(defer(sender.clone(), work).is_ok() && defer(sender.clone(), work).is_err());
            assert!(events.try_recv().is_err());
        });
        assert_eq!(events.try_iter().collect::<Vec<_>>(), [false], "deferred work cannot defer more");
    }
}
