//! One round: readers warm their caches with a fresh subject, and keep checking it while the writer changes it.

use std::fmt;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::{Duration, Instant};

use super::subject::{Change, Observer, Subject, Version};
use super::{Report, Sides};
use crate::rng::Rng;
use crate::watchdog;

/// The last one runs on the writer's node.
const READERS: usize = 4;
/// Checks by each reader before the first change.
const WARM_UP: u64 = 6;
const POLL: Duration = Duration::from_micros(200);
/// How long a reader follows a wrong result for its report. Longer than any cache timeout.
const FOLLOW: Duration = Duration::from_secs(3);

/// The plan of a round.
pub(super) struct Round {
    number: u64,
    subject: Box<dyn Subject>,
    last: Version,
    /// The writer waits for a check by each reader between two changes.
    paced: bool,
    prepared_by_readers: bool,
    /// Files are created beside the subject: on the readers' node, and on the writer's.
    creates: [bool; 2],
    first_style: u64,
}

/// The memory that the threads of a round share.
#[derive(Default)]
struct Progress {
    /// The last change that has begun.
    begun: AtomicU8,
    /// The last change that has returned.
    published: AtomicU8,
    checks: [AtomicU64; READERS],
    ended: AtomicBool,
}

/// Ends the round when the thread that owns it returns or panics.
struct EndOnDrop<'a>(&'a Progress);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.ended.store(true, SeqCst);
    }
}

impl Progress {
    /// Waits until each reader has begun and completed `count` more checks.
    fn wait_for_checks(&self, count: u64) {
        let goals = self.checks.each_ref().map(|checks| checks.load(SeqCst) + count + 1);
        while !self.ended.load(SeqCst) && self.checks.iter().zip(goals).any(|(checks, goal)| checks.load(SeqCst) < goal)
        {
            std::thread::sleep(POLL);
        }
    }
}

impl Round {
    pub(super) fn plan(change: Change, number: u64, rng: &mut Rng) -> Self {
        // One round in eight is a burst, for the state of lasting contention.
        let is_burst = number % 8 == 3;
        let last = rng.within(if is_burst { 15..40 } else { 1..5 }) as Version;
        Self {
            number,
            subject: change.subject(last, rng),
            last,
            paced: rng.chance(if is_burst { 30 } else { 80 }),
            prepared_by_readers: rng.chance(30),
            creates: [number % 3 == 1, number % 6 >= 4],
            first_style: rng.below(60),
        }
    }

    fn top(&self, base: &Path) -> PathBuf {
        base.join(format!("round{}", self.number))
    }

    pub(super) fn prepare(&self, sides: Sides<'_>) -> io::Result<()> {
        let dir = self.top(if self.prepared_by_readers { sides.readers } else { sides.writer }).join("dir");
        std::fs::create_dir_all(&dir)?;
        self.subject.prepare(&dir)
    }

    pub(super) fn run(&self, sides: Sides<'_>) -> Result<Report, String> {
        let _step = watchdog::step(&self.to_string());
        let (progress, near, far) = (&Progress::default(), &self.top(sides.writer), &self.top(sides.readers));
        let results: Vec<(String, io::Result<Report>)> = std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for reader in 0..READERS {
                let (top, node) = if reader + 1 == READERS { (near, "writer's") } else { (far, "other") };
                let role = format!("reader {reader} (style {}) on the {node} node", self.style(reader));
                threads.push((role, scope.spawn(move || self.read(progress, top, reader))));
            }
            for (index, top) in [far, near].into_iter().enumerate().filter(|(index, _)| self.creates[*index]) {
                threads
                    .push((format!("creator in {}", top.display()), scope.spawn(move || create(progress, top, index))));
            }
            threads.push(("writer".to_owned(), scope.spawn(|| self.write(progress, near))));
            let panicked = |_| Err(io::Error::other("panicked"));
            threads.into_iter().map(|(role, thread)| (role, thread.join().unwrap_or_else(panicked))).collect()
        });
        let (mut report, mut errors) = (Report { rounds: 1, ..Report::default() }, Vec::new());
        for (role, result) in results {
            match result {
                Ok(part) => report.add(part),
                Err(error) => errors.push(format!("\n  {role}: {error}")),
            }
        }
        if !errors.is_empty() {
            return Err(errors.concat());
        }
        std::fs::remove_dir_all(near).map_err(|error| format!("cannot remove it: {error}"))?;
        Ok(report)
    }

    const fn style(&self, reader: usize) -> u64 {
        self.first_style + reader as u64
    }

    fn write(&self, progress: &Progress, top: &Path) -> io::Result<Report> {
        let _end = EndOnDrop(progress);
        let mut report = Report::default();
        let mut writer = self.subject.writer(&top.join("dir"))?;
        progress.wait_for_checks(WARM_UP);
        for version in (1..=self.last).take_while(|_| !progress.ended.load(SeqCst)) {
            progress.begun.store(version, SeqCst);
            let began = Instant::now();
            writer(version)?;
            progress.published.store(version, SeqCst);
            report.longest_change = report.longest_change.max(began.elapsed());
            report.changes += 1;
            if self.paced || version == self.last {
                progress.wait_for_checks(1);
            }
        }
        Ok(report)
    }

    fn read(&self, progress: &Progress, top: &Path, reader: usize) -> io::Result<Report> {
        let _end = EndOnDrop(progress);
        // The parent of all rounds is contended. Most readers start below it, so that their whole path can be cached.
        let start = File::open(top)?;
        let top = if reader == 0 { top.to_owned() } else { format!("/proc/self/fd/{}", start.as_raw_fd()).into() };
        let mut observer = self.subject.observer(&top.join("dir"), self.style(reader))?;
        let mut report = Report::default();
        while !progress.ended.load(SeqCst) {
            let (published, began) = (progress.published.load(SeqCst), Instant::now());
            let seen = observer(published)
                .map_err(|error| io::Error::other(format!("{error}, after version {published} was published")))?;
            let begun = progress.begun.load(SeqCst);
            report.longest_check = report.longest_check.max(began.elapsed());
            if !(published..=begun).contains(&seen) {
                progress.ended.store(true, SeqCst);
                let outcome = follow(progress, &mut observer, published);
                return Err(io::Error::other(format!("saw version {seen}, not {published} to {begun}; {outcome}")));
            }
            report.checks += 1;
            progress.checks[reader].fetch_add(1, SeqCst);
            // Cached checks never block, and would starve the daemons of a machine with few CPUs.
            if report.checks.is_multiple_of(64) {
                std::thread::sleep(POLL);
            }
        }
        Ok(report)
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, subject, last, paced, prepared_by_readers, creates, .. } = self;
        write!(f, "round {number} ({subject:?}, {last} changes, paced: {paced}, ")?;
        write!(f, "prepared by the readers' node: {prepared_by_readers}, creates: {creates:?})")
    }
}

/// Describes how long a wrong result lasts, which tells a race from a missing invalidation.
fn follow(progress: &Progress, observer: &mut Observer, published: Version) -> String {
    let (began, mut attempts) = (Instant::now(), 0);
    while began.elapsed() < FOLLOW {
        attempts += 1;
        if observer(published).is_ok_and(|seen| (published..=progress.begun.load(SeqCst)).contains(&seen)) {
            return format!("correct at attempt {attempts}, {} µs later", began.elapsed().as_micros());
        }
    }
    format!("still wrong {} s later", FOLLOW.as_secs())
}

/// Creates and removes files in the subject's directory. These calls hold the kernel's directory lock, which dentry
/// invalidation needs.
fn create(progress: &Progress, top: &Path, creator: usize) -> io::Result<Report> {
    let _end = EndOnDrop(progress);
    let mut report = Report::default();
    while !progress.ended.load(SeqCst) {
        let path = top.join(format!("dir/other{creator}-{}", report.creates));
        let began = Instant::now();
        File::create_new(&path)?;
        let created = Instant::now();
        std::fs::remove_file(&path)?;
        report.longest_change = report.longest_change.max(created - began).max(created.elapsed());
        report.creates += 1;
        std::thread::sleep(10 * POLL);
    }
    Ok(report)
}
