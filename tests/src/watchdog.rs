//! Turns a hang into a failure that shows its location: every test holds a [`Watchdog`], and every step that may hang
//! registers its name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::scratch;

static STEPS: Mutex<BTreeMap<u64, (String, Instant)>> = Mutex::new(BTreeMap::new());

/// A step in progress, which ends on drop.
pub struct Step(u64);

/// Registers the step that the calling thread is running.
#[must_use]
pub fn step(what: &str) -> Step {
    let mut steps = STEPS.lock();
    let key = steps.last_key_value().map_or(0, |(key, _)| key + 1);
    steps.insert(key, (what.to_owned(), Instant::now()));
    Step(key)
}

impl Drop for Step {
    fn drop(&mut self) {
        STEPS.lock().remove(&self.0);
    }
}

/// Ends the whole test process with a report if the test exceeds its limit. Otherwise it prints the test's duration on
/// drop.
pub struct Watchdog {
    test: &'static str,
    started: Instant,
    done: Arc<AtomicBool>,
}

impl Watchdog {
    /// Starts watching. `limit` is many times what the test takes on a slow machine.
    #[must_use]
    pub fn new(test: &'static str, limit: Duration) -> Self {
        let done = Arc::new(AtomicBool::new(false));
        let (seen, started) = (done.clone(), Instant::now());
        std::thread::spawn(move || {
            while started.elapsed() < limit {
                if seen.load(Ordering::Acquire) {
                    return;
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            report(test, limit);
            scratch::clean_up_everything();
            std::process::exit(101);
        });
        Self { test, started, done }
    }

    /// Watches with a limit in minutes.
    #[must_use]
    pub fn minutes(test: &'static str, minutes: u64) -> Self {
        Self::new(test, Duration::from_secs(60 * minutes))
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.done.store(true, Ordering::Release);
        println!("{} took {:.0} s", self.test, self.started.elapsed().as_secs_f64());
    }
}

fn report(test: &str, limit: Duration) {
    eprintln!("\n{test}: hangs: not finished after {limit:?}. Steps under way:");
    for (what, since) in STEPS.lock().values() {
        eprintln!("  {:8.1} s  {what}", since.elapsed().as_secs_f64());
    }
    eprintln!("Where the threads of this process wait in the kernel:");
    stacks("/proc/self/task");
    for daemon in scratch::daemons() {
        eprintln!("Where the threads of daemon {daemon} wait in the kernel:");
        stacks(&format!("/proc/{daemon}/task"));
    }
}

fn stacks(tasks: &str) {
    for task in std::fs::read_dir(tasks).into_iter().flatten().flatten() {
        let read = |name: &str| std::fs::read_to_string(task.path().join(name)).unwrap_or_default();
        let top: Vec<String> = read("stack").lines().take(6).map(str::to_owned).collect();
        eprintln!("  {} {}: {}", task.file_name().to_string_lossy(), read("comm").trim(), top.join(" < "));
    }
}
