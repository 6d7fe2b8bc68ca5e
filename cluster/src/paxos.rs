//! Disk Paxos: how one value is chosen for each instance, by processes that share nothing but a disk.
//!
//! Each process has a register that only it writes and everybody reads. A proposer raises the ballot of its register, reads
//! all registers, takes over the value accepted at the highest ballot if there is one, writes that with its ballot, and reads
//! all registers again: if nobody has raised a higher ballot meanwhile, the value is chosen.
//!
//! Laws, each of which a model needs fewer than twenty steps to break
//! * After a restart the register is read from the disk before it is written.
//! * A register is not written while an older write of it may still land.
//! * Raising the ballot keeps what was accepted.

/// A process's part in an instance.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Register<V> {
    /// The instance it takes part in.
    pub instance: u64,
    /// The highest ballot it began.
    pub promised: u64,
    /// Ballot and value of the last one that it accepted.
    pub accepted: Option<(u64, V)>,
}

impl<V> Register<V> {
    /// Has not taken part yet.
    #[must_use]
    pub const fn empty(instance: u64) -> Self {
        Self { instance, promised: 0, accepted: None }
    }
}

/// What a proposer wants next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step<V> {
    /// Write this into its register; then call [`Proposer::written`].
    Write(Register<V>),
    /// Read all registers, beginning after the write was complete; then call [`Proposer::read`].
    Read,
    /// Somebody has begun a higher ballot. Try again with a new proposer, after a random while.
    Contended,
    /// Somebody is at a later instance already: the value of this one is known.
    Behind,
    /// The value is chosen.
    Chosen(V),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum State {
    Preparing,
    Gathering,
    Accepting,
    Confirming,
    Done,
}

/// One ballot of one proposer.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Proposer<V> {
    register: Register<V>,
    ballot: u64,
    value: V,
    state: State,
}

/// Ballots that proposers share out among each other: each has one in so many.
const STRIDE: u64 = 128;

/// The lowest ballot of a process above `ballot`; `None` after all of them.
fn ballot_above(ballot: u64, process: u8) -> Option<u64> {
    (ballot / STRIDE).checked_add(1)?.checked_mul(STRIDE)?.checked_add(u64::from(process))
}

impl<V: Clone + Eq> Proposer<V> {
    /// Begins a ballot of `process` (below 128) for `value`. `register` is its own, as it stands on the disk; `above` the
    /// highest ballot that it has seen of others.
    ///
    /// `None` when the register is at a later instance, or no ballot is left.
    #[must_use]
    pub fn begin(process: u8, instance: u64, register: Register<V>, above: u64, value: V) -> Option<(Self, Step<V>)> {
        let mut register = match register.instance {
            own if own > instance => return None,
            own if own == instance => register,
            _ => Register::empty(instance),
        };
        let ballot = ballot_above(above.max(register.promised), process)?;
        register.promised = ballot;
        if mutant!(AcceptedValueForgotten) {
            register.accepted = None;
        }
        let step = Step::Write(register.clone());
        Some((Self { register, ballot, value, state: State::Preparing }, step))
    }

    /// The write that was asked for is complete.
    pub fn written(&mut self) -> Step<V> {
        self.state = match self.state {
            State::Preparing => State::Gathering,
            State::Accepting => State::Confirming,
            other => other,
        };
        Step::Read
    }

    /// All registers were read; `others` are those of the other processes.
    pub fn read<'a>(&mut self, others: impl Iterator<Item = &'a Register<V>> + Clone) -> Step<V>
    where
        V: 'a,
    {
        if others.clone().any(|other| other.instance > self.register.instance) {
            self.state = State::Done;
            return Step::Behind;
        }
        let mut rivals = others.filter(|other| other.instance == self.register.instance);
        if rivals.clone().any(|other| other.promised > self.ballot)
            && !(mutant!(HigherBallotIgnored) && self.state == State::Confirming)
        {
            self.state = State::Done;
            return Step::Contended;
        }
        match self.state {
            State::Gathering => {
                let mut best = self.register.accepted.clone();
                for (ballot, value) in rivals.by_ref().filter_map(|other| other.accepted.as_ref()) {
                    if best.as_ref().is_none_or(|(highest, _)| ballot > highest) {
                        best = Some((*ballot, value.clone()));
                    }
                }
                if let Some((_, value)) = best
                    && !mutant!(OwnValuePreferred)
                {
                    self.value = value;
                }
                self.register.accepted = Some((self.ballot, self.value.clone()));
                self.state = State::Accepting;
                Step::Write(self.register.clone())
            }
            State::Confirming => {
                self.state = State::Done;
                Step::Chosen(self.value.clone())
            }
            // Called out of turn: the ballot is lost, nothing else.
            State::Preparing | State::Accepting | State::Done => {
                self.state = State::Done;
                Step::Contended
            }
        }
    }

    /// What it wants to be chosen, as long as nothing is accepted.
    #[must_use]
    pub fn wanted(&self) -> Option<&V> {
        (self.state == State::Gathering).then_some(&self.value)
    }

    /// The instance it is about.
    #[must_use]
    pub const fn instance(&self) -> u64 {
        self.register.instance
    }

    /// Whether the last write that was asked for has this value accepted: it may be chosen from now on.
    #[must_use]
    pub fn is_accepting(&self) -> bool {
        self.state == State::Accepting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rival(promised: u64, accepted: Option<(u64, char)>) -> Register<char> {
        Register { instance: 7, promised, accepted }
    }

    #[test]
    fn a_value_that_nobody_contests_is_chosen_with_two_writes() {
        let (mut proposer, step) = Proposer::begin(3, 7, Register::empty(6), 0, 'a').unwrap();
        assert_eq!(step, Step::Write(rival(131, None)));
        assert_eq!(proposer.written(), Step::Read);
        let accepted = rival(131, Some((131, 'a')));
        assert_eq!(proposer.read([rival(5, None)].iter()), Step::Write(accepted.clone()));
        assert_eq!(proposer.written(), Step::Read);
        assert_eq!(proposer.read([rival(5, None)].iter()), Step::Chosen('a'));
        let (_, step) = Proposer::begin(3, 7, accepted, 200, 'b').unwrap();
        assert_eq!(step, Step::Write(rival(259, Some((131, 'a')))), "what was accepted is kept");
    }

    #[test]
    fn the_value_of_the_highest_ballot_is_taken_over() {
        let (mut proposer, _) = Proposer::begin(0, 7, rival(1, Some((1, 'x'))), 300, 'a').unwrap();
        proposer.written();
        let step = proposer.read([rival(200, Some((130, 'b'))), rival(300, Some((131, 'c')))].iter());
        assert_eq!(step, Step::Write(rival(384, Some((384, 'c')))));
    }

    #[test]
    fn a_higher_ballot_or_a_later_instance_ends_it() {
        let begin = || Proposer::begin(0, 7, Register::empty(7), 0, 'a').unwrap().0;
        let mut proposer = begin();
        proposer.written();
        assert_eq!(proposer.read([rival(1000, None)].iter()), Step::Contended);
        let mut proposer = begin();
        proposer.written();
        assert_eq!(proposer.read([Register::<char>::empty(8)].iter()), Step::Behind);
        assert_eq!(Proposer::begin(0, 7, Register::empty(8), 0, 'a'), None);
        assert_eq!(Proposer::begin(0, 7, rival(u64::MAX, None), 0, 'a'), None);
    }
}
