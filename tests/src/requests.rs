//! Counts of the FUSE requests that reach a daemon.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use control::Command;
use mounts::client::Daemon;

/// Reads the counts through the control socket, which causes no FUSE request.
pub struct Counter(Daemon);

impl Counter {
    /// The counter of the mount at `dir`.
    #[must_use]
    pub fn of(dir: &Path) -> Self {
        Self(Daemon::of(dir).unwrap())
    }

    /// The requests that arrive while `work` runs. RELEASE is asynchronous, and may be counted in the next interval.
    pub fn during(&self, work: impl FnOnce()) -> Requests {
        let before = self.read();
        work();
        let mut counts = self.read();
        for (opcode, count) in &mut counts {
            *count -= before.get(opcode).unwrap_or(&0);
        }
        counts.retain(|_, count| *count > 0);
        Requests(counts)
    }

    fn read(&self) -> BTreeMap<String, u64> {
        serde_json::from_value(self.0.call(Command::RequestCounts).unwrap()).unwrap()
    }
}

/// Numbers of requests by opcode name.
#[derive(Debug)]
pub struct Requests(BTreeMap<String, u64>);

impl Requests {
    /// The number of all requests.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.values().sum()
    }

    /// The number of requests with one of these opcodes.
    #[must_use]
    pub fn of(&self, opcodes: &[&str]) -> u64 {
        opcodes.iter().filter_map(|opcode| self.0.get(*opcode)).sum()
    }
}

impl fmt::Display for Requests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} requests", self.total())?;
        self.0.iter().try_for_each(|(opcode, count)| write!(f, ", {count} {opcode}"))
    }
}
