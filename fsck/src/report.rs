//! The progress, problems and repairs that a run reports.

use fs_core::check::report::CheckStage;
pub use fs_core::check::rule::Severity;
use fs_core::types::addr::InodeNo;

/// A phase of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// The checker is running.
    Check(CheckStage),
    /// The repair is being computed in memory.
    Plan,
    /// The repair is being written.
    Write,
}

/// Receives progress and can cancel a run. Called from several threads.
pub trait Observer: Sync {
    /// `done` of `total` units of `phase` are complete.
    fn progress(&self, _phase: Phase, _done: u64, _total: u64) {}

    /// Whether the run should stop. A commit that has started writing does not call this.
    fn is_cancelled(&self) -> bool {
        false
    }
}

/// Ignores progress and never cancels.
impl Observer for () {}

/// An inconsistency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// Notes are legal states, such as an orphan after a crash.
    pub severity: Severity,
    /// Name of the violated rule.
    pub rule: String,
    /// The block that violates it.
    pub block: Option<u64>,
    /// The affected inode.
    pub inode: Option<InodeNo>,
    /// The affected entry, if the inode is a directory.
    pub name: Option<Box<[u8]>>,
    /// Description.
    pub message: String,
}

impl Problem {
    pub(crate) fn error(rule: &str, message: String) -> Self {
        Self { severity: Severity::Error, rule: rule.to_owned(), block: None, inode: None, name: None, message }
    }
}

/// The effect of a repair on the user's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Risk {
    /// Work that is normal after a crash, or that follows from other repairs.
    Routine,
    /// Corrects redundant metadata. No file content, name or attribute changes.
    Safe,
    /// Content, a name or an attribute may have been lost or changed; an operator should review it.
    Review,
}

/// One repair.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Action {
    /// The effect on the user's data.
    pub risk: Risk,
    /// Stable name of the kind of repair.
    pub kind: &'static str,
    /// The affected inode.
    pub inode: Option<InodeNo>,
    /// The affected entry, if the inode is a directory.
    pub name: Option<Box<[u8]>>,
    /// Description, in the imperative.
    pub message: String,
}

impl Action {
    pub(crate) fn new(risk: Risk, kind: &'static str, message: impl Into<String>) -> Self {
        Self { risk, kind, inode: None, name: None, message: message.into() }
    }

    pub(crate) fn of(self, ino: u64) -> Self {
        Self { inode: InodeNo::new(ino), ..self }
    }

    pub(crate) fn named(self, name: &[u8]) -> Self {
        Self { name: Some(name.into()), ..self }
    }
}

/// Most actions that are listed. Further ones are only counted.
const LISTED_MAX: usize = 1 << 20;

/// The repairs of a plan.
#[derive(Debug, Clone, Default)]
pub struct Actions {
    listed: Vec<Action>,
    counts: [u64; 3],
}

impl Actions {
    pub(crate) fn push(&mut self, action: Action) {
        self.counts[action.risk as usize] += 1;
        if self.listed.len() < LISTED_MAX {
            self.listed.push(action);
        }
    }

    /// The first million actions, in the order in which they were planned.
    #[must_use]
    pub fn listed(&self) -> &[Action] {
        &self.listed
    }

    /// The number of actions with this risk.
    #[must_use]
    pub const fn count(&self, risk: Risk) -> u64 {
        self.counts[risk as usize]
    }
}
