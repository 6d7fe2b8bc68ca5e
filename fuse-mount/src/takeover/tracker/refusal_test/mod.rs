//! Simulates the refusal after a loss with random process trees. `LUNFS_LOSS_SEED` and `LUNFS_LOSS_SEEDS` select the
//! runs.
//!
//! The oracle knows all processes at all times. It checks these invariants:
//! * No change succeeds for a program that has lost something, nor for any program while a lost lock is still open.
//! * No other program is refused.
//! * The refusal ends when all processes have exited, and leaves no record in the ledger.

mod machine;
mod mount;
mod mounting;
mod slow_search;
mod stopping;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fuse::FuseNodeId;
use machine::{Description, INIT, Machine, State};
use mount::Mount;
use test_kit::{Rng, seeds};

const STEPS: usize = 150;
const FILES: [FuseNodeId; 4] = [FuseNodeId(100), FuseNodeId(101), FuseNodeId(102), FuseNodeId(103)];
/// No process changes or locks this file.
const PROBE: FuseNodeId = FuseNodeId(104);

/// The processes that rely on a change.
#[derive(Debug, Clone, Default)]
struct Dependants {
    groups: BTreeSet<u64>,
    /// Processes and sessions.
    ids: BTreeSet<u32>,
}

impl Dependants {
    /// The control group of a process, or else the process, its ancestors and their sessions.
    fn of(state: &State, pid: u32) -> Self {
        let tree = state.ancestry(pid).take_while(|(_, it)| it.group.is_none());
        Self {
            groups: state.processes[&pid].group.into_iter().collect(),
            ids: tree.flat_map(|(pid, it)| [pid, it.session]).chain([pid]).filter(|id| *id != INIT).collect(),
        }
    }

    fn extend(&mut self, other: &Self) {
        self.groups.extend(&other.groups);
        self.ids.extend(&other.ids);
    }

    fn includes(&self, state: &State, pid: u32) -> bool {
        state.ancestry(pid).any(|(pid, it)| {
            self.ids.contains(&pid) || it.group.map_or(self.ids.contains(&it.session), |it| self.groups.contains(&it))
        })
    }
}

/// A description that the kernel has not released.
#[derive(Debug)]
struct Opened {
    description: Description,
    origin: u32,
    opener: Dependants,
    has_lock: bool,
    has_lost_lock: bool,
}

struct Run {
    rng: Rng,
    machine: Machine,
    mount: Mount,
    opened: BTreeMap<u64, Opened>,
    /// The programs with unwritten changes, and their origins.
    unwritten: (Dependants, BTreeSet<u32>),
    /// The processes that must be refused.
    must_refuse: Dependants,
    /// Only processes of these origins may be refused.
    suspected: BTreeSet<u32>,
    /// The number of changes that had to fail.
    refusals: usize,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let machine = Machine::new(rng.fork());
        Self {
            rng,
            mount: Mount::new(&machine, FILES.into_iter().chain([PROBE])),
            machine,
            opened: BTreeMap::new(),
            unwritten: Default::default(),
            must_refuse: Dependants::default(),
            suspected: BTreeSet::new(),
            refusals: 0,
        }
    }

    /// Checks the outcome of a change, or of an open for writing.
    fn check(&mut self, pid: u32, has_succeeded: bool) {
        let state = self.machine.lock();
        let must_fail = self.must_refuse.includes(&state, pid);
        let has_lost_lock = self.opened.iter().any(|(handle, it)| it.has_lost_lock && state.is_open(*handle));
        assert!(!(has_succeeded && must_fail), "process {pid} goes on although its program has lost something");
        assert!(!(has_succeeded && has_lost_lock), "process {pid} goes on while the holder of a lost lock lives");
        self.refusals += usize::from(must_fail || has_lost_lock);
    }

    fn probe(&mut self, pid: u32) {
        let handle = self.mount.open(pid, PROBE, libc::O_WRONLY);
        self.check(pid, handle.is_some());
        let origin = self.machine.lock().processes[&pid].origin;
        let may_fail = self.suspected.contains(&origin) || self.opened.values().any(|it| it.has_lost_lock);
        match handle {
            Some(handle) => self.mount.release(PROBE, handle),
            None => assert!(may_fail, "process {pid} is refused although its program has lost nothing"),
        }
    }

    fn changed(&mut self, pid: u32, has_succeeded: bool) {
        self.check(pid, has_succeeded);
        if has_succeeded {
            let state = self.machine.lock();
            self.unwritten.0.extend(&Dependants::of(&state, pid));
            self.unwritten.1.insert(state.processes[&pid].origin);
        }
    }

    fn open(&mut self, pid: u32) {
        let description = Description { file: *self.rng.pick(&FILES), is_writable: self.rng.chance(70) };
        let flags = if description.is_writable { libc::O_RDWR } else { libc::O_RDONLY };
        let Some(handle) = self.mount.open(pid, description.file, flags) else { return };
        let mut state = self.machine.lock();
        let mut opener = Dependants::of(&state, pid);
        // The description is attributed to the process's current control group, if it has one.
        opener.ids.retain(|_| opener.groups.is_empty());
        let process = state.processes.get_mut(&pid).unwrap();
        process.files.insert(handle, description);
        let opened = Opened { description, origin: process.origin, opener, has_lock: false, has_lost_lock: false };
        self.opened.insert(handle, opened);
    }

    fn origins_using(&self, file: FuseNodeId) -> Vec<u32> {
        self.opened.values().filter(|it| it.description.file == file).map(|it| it.origin).collect()
    }

    /// The kernel writes back the stores to a mapping of the description.
    fn write_back(&mut self, handle: u64) {
        let Opened { description, opener, .. } = &self.opened[&handle];
        let users = self.origins_using(description.file);
        if self.mount.write(None, description.file, handle) {
            self.unwritten.0.extend(opener);
            self.unwritten.1.extend(users);
        } else {
            self.must_refuse.extend(opener);
            self.suspected.extend(users);
        }
    }

    fn use_description(&mut self, pid: u32) {
        let files = Vec::from_iter(self.machine.lock().processes[&pid].files.clone());
        if files.is_empty() {
            return self.open(pid);
        }
        let (handle, Description { file, is_writable }) = *self.rng.pick(&files);
        let is_locked = self.opened.values().any(|it| it.has_lock && it.description.file == file);
        match self.rng.below(8) {
            0..=2 if is_writable => self.changed(pid, self.mount.write(Some(pid), file, handle)),
            3 if is_writable => self.write_back(handle),
            4 if !is_locked => self.opened.get_mut(&handle).unwrap().has_lock = self.mount.flock(pid, file, handle),
            _ => _ = self.machine.lock().processes.get_mut(&pid).unwrap().files.remove(&handle),
        }
    }

    fn release_closed(&mut self) {
        let closed = Vec::from_iter(self.opened.extract_if(.., |handle, _| !self.machine.lock().is_open(*handle)));
        for (handle, opened) in closed {
            self.mount.release(opened.description.file, handle);
        }
    }

    /// `writer` changes a file during the sync.
    fn sync(&mut self, writer: Option<u32>) {
        self.machine.lock().syncs_begun += 1;
        self.machine.lock().dirty.clear();
        self.unwritten = Default::default();
        if let Some(pid) = writer {
            self.changed(pid, self.mount.truncate(pid, FILES[0]));
        }
        self.machine.lock().syncs_done += 1;
        self.mount.review();
    }

    fn restart(&mut self) {
        self.sync(None);
        self.mount.replace_daemon(true, self.opened.iter().filter(|(_, it)| it.has_lock).map(|(handle, _)| *handle));
    }

    fn crash(&mut self) {
        let mut lost = std::mem::take(&mut self.machine.lock().dirty);
        let (authors, origins) = std::mem::take(&mut self.unwritten);
        self.must_refuse.extend(&authors);
        self.suspected.extend(origins);
        for opened in self.opened.values().filter(|it| it.description.is_writable) {
            if self.rng.chance(10) {
                self.mount.fail_writeback(opened.description.file);
                self.must_refuse.extend(&opened.opener);
                lost.insert(opened.description.file);
            }
        }
        for opened in self.opened.values_mut().filter(|it| it.has_lock) {
            if lost.contains(&opened.description.file) || self.rng.chance(50) {
                (opened.has_lock, opened.has_lost_lock) = (false, true);
                lost.insert(opened.description.file);
            }
        }
        // A description that was open at an earlier loss counts again.
        for file in FILES.into_iter().filter(|file| lost.contains(file) || self.mount.is_refusing()) {
            self.suspected.extend(self.origins_using(file));
        }
        for _ in 0..self.rng.below(4) {
            self.machine.lock().step();
        }
        let earlier: Vec<u32> = self.machine.lock().processes.keys().copied().collect();
        self.machine.lock().is_busy = self.rng.chance(50);
        self.mount.replace_daemon(false, self.opened.iter().filter(|(_, it)| it.has_lock).map(|(handle, _)| *handle));
        let mut state = self.machine.lock();
        state.is_busy = false;
        for (pid, process) in state.processes.iter().filter(|(pid, _)| earlier.contains(pid)) {
            if process.files.values().any(|it| lost.contains(&it.file)) {
                self.must_refuse.extend(&Dependants::of(&state, *pid));
            }
        }
    }

    fn refresh(&mut self) {
        let is_busy = self.rng.chance(50);
        self.machine.lock().is_busy = is_busy;
        self.mount.refresh();
        let mut state = self.machine.lock();
        state.is_busy = false;
        // A process that the daemon has seen in a refused program cannot leave it any more.
        let seen = state.processes.keys().filter(|pid| !is_busy && self.must_refuse.includes(&state, **pid));
        for pid in seen.copied().collect::<Vec<_>>() {
            self.must_refuse.extend(&Dependants::of(&state, pid));
        }
    }

    fn clear(&mut self) {
        self.mount.clear();
        self.must_refuse = Dependants::default();
        self.suspected.clear();
        for opened in self.opened.values_mut() {
            opened.has_lost_lock = false;
        }
    }

    /// As with `systemd-run --scope`. The daemon caches the group of a process for a second.
    fn move_to_new_group(&mut self, pid: u32) {
        let mut state = self.machine.lock();
        state.processes.get_mut(&pid).unwrap().group = Some(self.rng.next_u64() >> 24);
        state.now += Duration::from_millis(1001);
    }

    fn step(&mut self) {
        let process = self.machine.lock().any_process();
        let Some(pid) = process else { return self.machine.lock().start() };
        match self.rng.below(100) {
            0..5 => self.machine.lock().start(),
            5..35 => self.machine.lock().step(),
            35..40 => self.open(pid),
            40..54 => self.use_description(pid),
            54..60 => {
                let file = *self.rng.pick(&FILES);
                self.changed(pid, self.mount.truncate(pid, file));
            }
            60..76 => self.probe(pid),
            76..81 => self.release_closed(),
            81..88 => self.refresh(),
            88..91 => self.machine.lock().now += Duration::from_millis(self.rng.below(1500)),
            91..94 => {
                let writer = self.rng.chance(50).then_some(pid);
                self.sync(writer);
            }
            94..97 => self.crash(),
            97 => self.restart(),
            98 => self.move_to_new_group(pid),
            _ => self.clear(),
        }
    }

    fn finish(&mut self) {
        self.machine.lock().processes.clear();
        self.release_closed();
        self.sync(None);
        self.mount.refresh();
        assert!(!self.mount.is_refusing(), "the refusal outlives all processes");
        assert_eq!(self.mount.count_records_of_programs(), 0);
    }
}

#[test]
fn exactly_the_programs_that_have_lost_something_are_refused() {
    let refusals = std::sync::atomic::AtomicUsize::new(0);
    let simulate = |seed| {
        let mut run = Run::new(seed);
        for _ in 0..STEPS {
            run.step();
            run.mount.tracker.check_invariants();
        }
        run.finish();
        refusals.fetch_add(run.refusals, std::sync::atomic::Ordering::Relaxed);
        None
    };
    let seeds = seeds::from_env("LUNFS_LOSS", 100);
    let count = seeds.end - seeds.start;
    assert_eq!(seeds::first_failure(seeds, simulate), None, "repeat with LUNFS_LOSS_SEED and LUNFS_LOSS_SEEDS=1");
    let refusals = refusals.into_inner();
    println!("{count} runs, {refusals} changes refused as required");
    assert!(count < 100 || refusals as u64 >= count, "the runs hardly lose anything");
}
