//! The calls in flight, the events so far, and the end of a run that has failed.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::command::{run, tail};
use crate::{need, scratch};

/// A call that takes longer hangs. The events of a run delay one by a few seconds.
const CALL_MAX: Duration = Duration::from_secs(60);

pub(super) struct Report {
    seed: u64,
    began: Instant,
    mount_points: Vec<PathBuf>,
    daemon_log: PathBuf,
    /// By the name of the caller.
    pending: Mutex<BTreeMap<String, (String, Instant)>>,
    agents: Mutex<BTreeMap<usize, u32>>,
    /// Held by the first thread that fails.
    failing: Mutex<()>,
    /// The daemons that the run has killed.
    pub(super) kills: AtomicUsize,
}

impl Report {
    /// Also watches for calls that hang, as long as the result lives.
    pub(super) fn start(seed: u64, mount_points: Vec<PathBuf>, daemon_log: PathBuf) -> Arc<Self> {
        let report = Arc::new(Self {
            seed,
            began: Instant::now(),
            mount_points,
            daemon_log,
            pending: Mutex::default(),
            agents: Mutex::default(),
            failing: Mutex::default(),
            kills: AtomicUsize::default(),
        });
        let watched = Arc::downgrade(&report);
        std::thread::spawn(move || {
            while let Some(report) = watched.upgrade() {
                let oldest = report.pending.lock().clone().into_iter().min_by_key(|(_, (_, since))| *since);
                if let Some((caller, (call, _))) = oldest.filter(|(_, (_, since))| since.elapsed() > CALL_MAX) {
                    report.fail(&format!("{caller} hangs in {call}"));
                }
                drop(report);
                std::thread::sleep(Duration::from_secs(1));
            }
        });
        report
    }

    pub(super) fn seconds(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    pub(super) fn note(&self, event: &str) {
        println!("{:8.3} {event}", self.seconds());
    }

    pub(super) fn note_agent(&self, node: usize, pid: u32) {
        self.agents.lock().insert(node, pid);
    }

    /// Runs `work`, and fails the run if it hangs.
    pub(super) fn watch<T>(&self, caller: &str, call: String, work: impl FnOnce() -> T) -> T {
        self.pending.lock().insert(caller.to_owned(), (call, Instant::now()));
        let result = work();
        self.pending.lock().remove(caller);
        result
    }

    fn daemon_log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.daemon_log).unwrap_or_default()).into_owned()
    }

    /// Programs need not notice a daemon's death, nor a panic such as that of a violated invariant.
    pub(super) fn check_daemon_log(&self) {
        let log = self.daemon_log();
        if let Some(line) = log.lines().find(|line| line.contains("internal error")) {
            self.fail(line);
        }
        if log.matches("daemon died").count() > self.kills.load(Ordering::SeqCst) {
            self.fail("a daemon has died without a kill");
        }
    }

    /// Ends the process, because other threads may wait for a mount that hangs.
    pub(super) fn fail(&self, reason: &str) -> ! {
        let _first = self.failing.lock();
        eprintln!("\n{:8.3} seed {}: {reason}\n--- calls in flight", self.seconds(), self.seed);
        for (caller, (call, since)) in self.pending.lock().iter() {
            eprintln!("{:8.3} s {caller}: {call}", since.elapsed().as_secs_f64());
        }
        eprintln!("--- where the threads of the agents wait");
        for (node, pid) in self.agents.lock().iter() {
            let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
            let wait_of = |task: std::fs::DirEntry| std::fs::read_to_string(task.path().join("wchan")).ok();
            eprintln!("node {node}: {}", Vec::from_iter(tasks.filter_map(wait_of)).join(", "));
        }
        eprintln!("--- warnings of the daemons\n{}", tail(&self.daemon_log()));
        for dir in &self.mount_points {
            let locks = run("timeout", ["-sKILL".as_ref(), "5".as_ref(), need::lunfs(), "locks".as_ref(), dir]);
            eprintln!("--- lunfs locks {}\n{}", dir.display(), tail(&locks.text()));
        }
        eprintln!("LUNFS_MIXED_SEED={} LUNFS_MIXED_SEEDS=1: {}", self.seed, reason.lines().next().unwrap_or_default());
        scratch::clean_up_everything();
        std::process::exit(101)
    }
}
