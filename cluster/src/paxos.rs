//! Disk Paxos: processes that share only a disk choose one value for each instance.
//!
//! Each process has a register that only it writes and all processes read. A proposer raises the ballot in its register
//! and reads all registers. It adopts the value accepted at the highest ballot, if there is one, writes the value with
//! its own ballot, and reads all registers again. If no process has begun a higher ballot meanwhile, the value is
//! chosen.
//!
//! Invariants; without any one of them, the model checker finds a disagreement in fewer than twenty steps:
//! * After a restart, the register is read from the disk before it is written.
//! * A register is not written while an earlier write to it may still reach the disk.
//! * Raising the ballot keeps the accepted value.

/// The persistent state of one process.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Register<V> {
    /// The instance in which the process takes part.
    pub instance: u64,
    /// The highest ballot that the process has begun.
    pub promised: u64,
    /// The ballot and value that the process accepted last.
    pub accepted: Option<(u64, V)>,
}

impl<V> Register<V> {
    /// The register of a process that has not taken part in `instance` yet.
    #[must_use]
    pub const fn empty(instance: u64) -> Self {
        Self { instance, promised: 0, accepted: None }
    }
}

/// The next step that the caller performs for a proposer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step<V> {
    /// Write this to the process's own register, then call [`Proposer::written`].
    Write(Register<V>),
    /// Read all registers, then call [`Proposer::read`]. The read must begin after the write has completed.
    Read,
    /// Another process has begun a higher ballot. Retry with a new proposer after a random delay.
    Contended,
    /// Another process is at a later instance, so the value of this one is already chosen.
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

/// Ballot numbers are divided among the processes: process `p` uses those that equal `p` modulo this.
const STRIDE: u64 = 128;

/// The ballot of `process` in the stride after that of `ballot`; `None` on overflow.
fn ballot_above(ballot: u64, process: u8) -> Option<u64> {
    (ballot / STRIDE).checked_add(1)?.checked_mul(STRIDE)?.checked_add(u64::from(process))
}

impl<V: Clone + Eq> Proposer<V> {
    /// Begins a ballot of `process` (below 128) for `value`. `register` is the process's own, as stored on the disk.
    /// `above` is the highest ballot seen in other registers.
    ///
    /// Returns `None` if the register is at a later instance, or no ballot is left.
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

    /// Reports that the requested write has completed.
    pub fn written(&mut self) -> Step<V> {
        self.state = match self.state {
            State::Preparing => State::Gathering,
            State::Accepting => State::Confirming,
            other => other,
        };
        Step::Read
    }

    /// Reports that all registers were read. `others` are those of the other processes.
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
            // A call out of order only loses the ballot.
            State::Preparing | State::Accepting | State::Done => {
                self.state = State::Done;
                Step::Contended
            }
        }
    }

    /// The proposed value, between the first write and the read that may replace it by an accepted value.
    #[must_use]
    pub(crate) fn wanted(&self) -> Option<&V> {
        (self.state == State::Gathering).then_some(&self.value)
    }

    /// The instance of this ballot.
    #[must_use]
    pub(crate) const fn instance(&self) -> u64 {
        self.register.instance
    }

    /// Whether the write requested last accepts the value, which may be chosen from then on.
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
    fn uncontested_value_is_chosen_with_two_writes() {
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
    fn proposer_adopts_value_of_highest_ballot() {
        let (mut proposer, _) = Proposer::begin(0, 7, rival(1, Some((1, 'x'))), 300, 'a').unwrap();
        proposer.written();
        let step = proposer.read([rival(200, Some((130, 'b'))), rival(300, Some((131, 'c')))].iter());
        assert_eq!(step, Step::Write(rival(384, Some((384, 'c')))));
    }

    #[test]
    fn higher_ballot_or_later_instance_ends_the_ballot() {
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
