//! Tests [`SizeState`] against a model of the kernel, under seeded interleavings.

use super::*;

/// A request between the moment the kernel issues it and the moment the kernel applies the reply.
#[derive(Debug, Clone, Copy)]
enum Call {
    /// The kernel sampled its attribute version.
    Issued {
        started: u64,
        probe: Option<u64>,
    },
    /// The daemon read the size.
    Read {
        started: u64,
        probe: Option<u64>,
        size: u64,
    },
    Reported {
        started: u64,
        probe: Option<u64>,
        size: u64,
    },
    /// The probe is about to compare the kernel's size with its report.
    Probed {
        version: u64,
        size: u64,
    },
    Updating {
        id: u64,
        effect: SizeEffect,
    },
    Executed {
        id: u64,
        effect: SizeEffect,
    },
    Replied {
        effect: SizeEffect,
    },
    /// An asynchronous write within the kernel's size, which holds no lock once it is queued.
    Queued {
        sequence: u64,
        end: u64,
    },
    Overwriting {
        id: u64,
        end: u64,
    },
}

struct Model {
    state: SizeState,
    disk: u64,
    kernel: u64,
    attr_version: u64,
    sequence: u64,
    threads: [Option<Call>; 4],
    now: CacheTime,
}

impl Model {
    fn is_locked(&self) -> bool {
        let holds = |call: &Call| matches!(call, Call::Updating { .. } | Call::Executed { .. } | Call::Replied { .. });
        self.threads.iter().flatten().any(holds)
    }

    fn start(&mut self, thread: u32, choice: u64, size: u64) -> Option<Call> {
        self.sequence += 1;
        let effect = match choice {
            0..=2 => return Some(Call::Issued { started: self.attr_version, probe: None }),
            3..=4 => return Some(Call::Issued { started: self.attr_version, probe: Some(self.state.version()) }),
            5 => SizeEffect::AtLeast(size),
            6 => SizeEffect::Unknown,
            7 => {
                self.disk = size;
                return None;
            }
            8 if size <= self.kernel && !self.is_locked() => {
                return Some(Call::Queued { sequence: self.sequence, end: size });
            }
            _ => {
                self.attr_version += 1;
                return None;
            }
        };
        (!self.is_locked()).then(|| Call::Updating { id: self.state.begin(thread, self.sequence, effect), effect })
    }

    fn advance(&mut self, thread: u32, call: Call, new_size: u64) -> Option<Call> {
        match call {
            Call::Issued { started, probe } => Some(Call::Read { started, probe, size: self.disk }),
            Call::Read { started, probe, size } => {
                self.state.note_new_call(thread);
                self.state.report(size);
                Some(Call::Reported { started, probe, size })
            }
            Call::Reported { started, probe, size } => {
                if started == self.attr_version {
                    (self.kernel, self.attr_version) = (size, self.attr_version + 1);
                }
                probe.map(|version| Call::Probed { version, size })
            }
            Call::Probed { version, size } => {
                if self.kernel == size {
                    self.state.confirm(version);
                }
                None
            }
            Call::Updating { id, effect: SizeEffect::AtLeast(end) } => {
                self.disk = self.disk.max(end);
                Some(Call::Executed { id, effect: SizeEffect::AtLeast(end) })
            }
            Call::Updating { id, .. } => {
                self.disk = new_size;
                Some(Call::Executed { id, effect: SizeEffect::Exactly(new_size) })
            }
            Call::Executed { id, effect } => {
                self.state.reply(id, Some(effect), self.now);
                Some(Call::Replied { effect })
            }
            Call::Queued { sequence, end } => {
                Some(Call::Overwriting { id: self.state.begin(thread, sequence, SizeEffect::AtLeast(end)), end })
            }
            Call::Overwriting { id, end } => {
                self.disk = self.disk.max(end);
                self.state.reply(id, Some(SizeEffect::AtLeast(end)), self.now);
                self.attr_version += 1;
                None
            }
            Call::Replied { effect } => {
                self.kernel = match effect {
                    SizeEffect::AtLeast(end) => self.kernel.max(end),
                    SizeEffect::Exactly(size) => size,
                    SizeEffect::Unknown => unreachable!(),
                };
                self.attr_version += 1;
                None
            }
        }
    }
}

#[test]
fn a_settled_size_is_the_size_in_the_kernel() {
    let mut settled = 0;
    for seed in 1..=3000_u64 {
        let mut rng = test_kit::Rng::new(seed);
        let mut below = |limit: u64| rng.below(limit);
        let (state, now) = (SizeState::new(1), CacheTime::ZERO);
        let mut model = Model { state, disk: 1, kernel: 1, attr_version: 0, sequence: 0, threads: [None; 4], now };
        for step in 0..300 {
            // Few sizes, so that a file often returns to a size that it had before.
            let (thread, size) = (u32::try_from(below(4)).unwrap(), below(3));
            let slot = thread as usize;
            model.threads[slot] = match model.threads[slot].take() {
                Some(call) => model.advance(thread + 1, call, size),
                None => model.start(thread + 1, below(10), size),
            };
            if model.state.is_settled() {
                settled += 1;
                assert_eq!(model.kernel, model.state.size, "seed {seed}, step {step}: {:?}", model.state);
            }
        }
    }
    assert!(settled > 50_000, "only {settled} settled states were checked");
}

#[test]
fn a_writer_that_checks_its_own_appends_needs_no_probe() {
    let (mut state, now) = (SizeState::new(0), CacheTime::ZERO);
    for end in [10, 20, 30] {
        let id = state.begin(7, end, SizeEffect::AtLeast(end));
        state.reply(id, Some(SizeEffect::AtLeast(end)), now);
        assert!(!state.is_settled());
        state.note_new_call(7);
        state.report(end);
        assert!(state.is_settled());
    }
}

#[test]
fn the_parts_of_an_extending_write_are_pending_together_in_any_order() {
    for parts in [[10, 20], [20, 10]] {
        let (mut state, now) = (SizeState::new(0), CacheTime::ZERO);
        for end in parts {
            let id = state.begin(7, end, SizeEffect::AtLeast(end));
            state.reply(id, Some(SizeEffect::AtLeast(end)), now);
            assert!(!state.is_settled());
        }
        state.note_new_call(7);
        assert!(state.is_settled() && state.size == 20);
    }
}

#[test]
fn the_update_of_an_idle_thread_is_confirmed_and_never_assumed() {
    let (mut state, now) = (SizeState::new(5), CacheTime::ZERO);
    let id = state.begin(7, 1, SizeEffect::Unknown);
    assert_eq!(state.take_overdue(now + CONFIRM_AFTER), None, "the request has no reply");
    state.reply(id, Some(SizeEffect::Exactly(0)), now);
    assert_eq!([now, now, CONFIRM_AFTER].map(|now| state.take_overdue(now)), [Some(id), None, Some(id)]);
    state.note_new_call(8);
    assert!(!state.is_settled());
    state.note_inode_unlocked(id);
    assert!(state.is_settled());
}

#[test]
fn no_probe_is_due_for_a_recent_write() {
    let (mut state, now) = (SizeState::new(5), CacheTime::ZERO);
    let id = state.begin(7, 1, SizeEffect::AtLeast(9));
    state.reply(id, Some(SizeEffect::AtLeast(9)), now);
    assert_eq!([now, CONFIRM_AFTER, CONFIRM_AFTER].map(|now| state.take_overdue(now)), [None, Some(id), None]);
}

#[test]
fn a_short_read_distrusts_a_size_that_a_parallel_write_can_have_raised() {
    let (mut state, now) = (SizeState::new(200), CacheTime::ZERO);
    for (thread, end) in [(7, 100), (8, 10)] {
        state.note_parallel_write(end);
        let id = state.begin(thread, thread.into(), SizeEffect::AtLeast(end));
        state.reply(id, Some(SizeEffect::AtLeast(end)), now);
    }
    state.report(50);
    state.confirm(state.version());
    assert!(state.is_settled());
    state.short_read(50);
    assert!(!state.is_settled());
}

#[test]
fn a_short_read_leaves_a_local_extension_certain_unless_it_ends_before_that() {
    for (end, is_certain) in [(90, true), (89, false)] {
        let (mut state, now) = (SizeState::new(10), CacheTime::ZERO);
        let id = state.begin(7, 1, SizeEffect::Unknown);
        state.reply(id, Some(SizeEffect::Exactly(90)), now);
        state.short_read(end);
        state.note_new_call(7);
        state.report(90);
        assert_eq!((state.is_settled(), state.sizes_below(90).is_empty()), (is_certain, is_certain));
    }
}
