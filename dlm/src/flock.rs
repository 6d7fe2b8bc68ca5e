//! Maps flock(2) to lock modes: one resource per file, and one lock per open file description.
//!
//! A shared lock is PR, an exclusive one EX. `LOCK_NB` makes a try-only request, and an interrupted call cancels its
//! request. As flock(2) specifies, a conversion takes two steps: the old lock is released first, and is lost if the new
//! one is not granted. Two shared holders that both request an exclusive lock therefore do not deadlock.

use crate::lockspace::{Input, RequestFlags};
use crate::mode::Mode;
use crate::name::{LockId, ResourceName};

/// An operation of flock(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Flock {
    /// `LOCK_SH`
    Shared,
    /// `LOCK_EX`
    Exclusive,
    /// `LOCK_UN`, or the last close of the open file description.
    Unlock,
}

impl Flock {
    /// The lock mode for this operation, or `None` for an unlock.
    #[must_use]
    pub(crate) const fn mode(self) -> Option<Mode> {
        match self {
            Self::Shared => Some(Mode::ProtectedRead),
            Self::Exclusive => Some(Mode::Exclusive),
            Self::Unlock => None,
        }
    }
}

/// Returns the lockspace inputs, in order, that perform a flock(2) call.
///
/// `held` is the current lock of the open file description, `new_id` the ID for a new lock, and `nonblocking` is
/// `LOCK_NB`. If the last input is a request, its reply is the result of the call: success, `EWOULDBLOCK`
/// ([`crate::Refusal::WouldWait`]) or `EINTR` ([`crate::Refusal::Cancelled`]).
#[must_use]
pub(crate) fn steps(
    name: ResourceName,
    held: Option<(LockId, Mode)>,
    wanted: Flock,
    new_id: LockId,
    nonblocking: bool,
) -> Vec<Input> {
    let mode = wanted.mode();
    if held.map(|(_, held)| held) == mode {
        return Vec::new();
    }
    let unlock = held.map(|(lock, _)| Input::Unlock { lock, value: None, payload: None });
    let flags = RequestFlags { try_only: nonblocking, alternate: None };
    let request = mode.map(|mode| Input::Request { lock: new_id, name, mode, flags });
    unlock.into_iter().chain(request).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::{Class, Epoch, NodeId};
    use crate::wire::Refusal;
    use crate::{EpochRecord, Lockspace, Output};

    const NAME: ResourceName = ResourceName { class: Class(6), number: 1, generation: 1 };

    fn outputs_of(space: &mut Lockspace, steps: Vec<Input>) -> Vec<Output> {
        for step in steps {
            space.handle(step).unwrap();
        }
        std::iter::from_fn(|| space.poll_output()).filter(|output| !matches!(output, Output::Blocking { .. })).collect()
    }

    #[test]
    fn conversion_releases_the_old_lock_first() {
        let me = NodeId { slot: 0, generation: 1 };
        let mut space = Lockspace::new(me);
        let record = EpochRecord { epoch: Epoch(1), members: vec![me], ..EpochRecord::default() };
        space.handle(Input::Epoch(record)).unwrap();
        let granted = |lock, mode| vec![Output::Granted { lock: LockId(lock), mode, value: None }];
        let (shared, exclusive) = (Mode::ProtectedRead, Mode::Exclusive);
        let flock = |held: Option<(u64, Mode)>, wanted, new_id, nonblocking| {
            steps(NAME, held.map(|(lock, mode)| (LockId(lock), mode)), wanted, LockId(new_id), nonblocking)
        };
        assert_eq!(outputs_of(&mut space, flock(None, Flock::Shared, 1, false)), granted(1, shared));
        assert_eq!(outputs_of(&mut space, flock(None, Flock::Shared, 2, false)), granted(2, shared));
        assert_eq!(outputs_of(&mut space, flock(Some((1, shared)), Flock::Shared, 3, false)), []);
        // The first owner loses its shared lock by converting, and waits. Then the second loses its own, which unblocks
        // the first.
        assert_eq!(outputs_of(&mut space, flock(Some((1, shared)), Flock::Exclusive, 4, false)), []);
        assert_eq!(
            outputs_of(&mut space, flock(Some((2, shared)), Flock::Exclusive, 5, true)),
            [granted(4, exclusive), vec![Output::Refused { lock: LockId(5), reason: Refusal::WouldWait, held: None }]]
                .concat()
        );
        assert_eq!(outputs_of(&mut space, flock(Some((4, exclusive)), Flock::Unlock, 6, false)), []);
        assert_eq!(space.counts(), crate::Counts::default());
    }
}
