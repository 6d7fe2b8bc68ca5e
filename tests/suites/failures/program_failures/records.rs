//! The records that the programs keep outside the volume (`records.py`), and the oracles on them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

pub(crate) const MISSING: &str = "acknowledged commits are missing";
pub(crate) const TWO_HOLDERS: &str = "two holders of the lock wrote";

pub(crate) struct Records(PathBuf);

impl Records {
    pub(crate) fn new(folder: PathBuf) -> Self {
        fs::create_dir(&folder).unwrap();
        Self(folder)
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.0
    }

    fn count(&self, name: &str, what: &str) -> u64 {
        fs::metadata(self.0.join(format!("{name}.{what}"))).map_or(0, |file| file.len())
    }

    fn text(&self, name: &str) -> String {
        fs::read_to_string(self.0.join(name)).unwrap_or_default()
    }

    pub(crate) fn commits(&self, workload: &str) -> u64 {
        self.count(workload, "commits")
    }

    /// The commits or successful queries of a program.
    pub(crate) fn progress(&self, program: &str) -> u64 {
        self.count(program, "progress")
    }

    pub(crate) fn errors(&self, program: &str) -> u64 {
        self.count(program, "errors")
    }

    pub(crate) fn set_switch(&self, name: &str, on: bool) {
        let path = self.0.join(format!("{name}.switch"));
        if on { fs::write(path, "") } else { fs::remove_file(path) }.unwrap();
    }

    pub(crate) fn note(&self, text: &str) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs_f64() % 10000.0;
        let mut timeline = File::options().append(true).create(true).open(self.0.join("timeline")).unwrap();
        timeline.write_all(format!("{now:9.3} test: {text}\n").as_bytes()).unwrap();
    }

    /// The end of the timeline, without the lines in which a program repeats itself.
    pub(crate) fn timeline(&self) -> String {
        let text = self.text("timeline");
        let mut previous = BTreeMap::new();
        let is_new = |line: &&str| {
            let (program, message) = line.get(10..).and_then(|rest| rest.split_once(": ")).unwrap_or_default();
            if program == "test" {
                previous.clear();
            }
            previous.insert(program.to_owned(), message.to_owned()).is_none_or(|last| last != message)
        };
        let lines: Vec<&str> = text.lines().filter(is_new).collect();
        lines[lines.len().saturating_sub(150)..].join("\n")
    }

    /// Each violation of the oracles for commits and locks so far.
    pub(crate) fn violations(&self) -> Vec<String> {
        let mut found: Vec<String> = self.text("violations").lines().map(str::to_owned).collect();
        found.dedup();
        found.extend(interleavings(&self.text("locked-writes")));
        found
    }
}

/// Finds the holders whose turn contains a write of another holder. Each line is `HOLDER START END` for a successful
/// write. Writes that overlap in time prove nothing, since either may have taken effect first.
fn interleavings(text: &str) -> Vec<String> {
    fn parse(line: &str) -> Option<(u64, u64, &str)> {
        let mut words = line.strip_suffix('\n')?.split(' ');
        let holder = words.next()?;
        Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?, holder))
    }
    let mut writes: Vec<_> = text.split_inclusive('\n').filter_map(parse).collect();
    writes.sort_unstable();
    // For each holder, the end of its first write and the start of its last.
    let mut turns = BTreeMap::new();
    for &(start, end, holder) in &writes {
        turns.entry(holder).or_insert((end, start)).1 = start;
    }
    let intruder = |(holder, (from, to)): (&str, (u64, u64))| {
        let later = &writes[writes.partition_point(|write| write.0 <= from)..];
        let (.., other) = later.iter().take_while(|it| it.0 < to).find(|it| it.1 < to && it.2 != holder)?;
        Some(format!("{TWO_HOLDERS}: {other} between two writes of {holder}"))
    };
    turns.into_iter().filter_map(intruder).collect()
}

#[test]
fn only_a_write_between_two_of_another_holder_is_an_interleaving() {
    assert_eq!(interleavings("a 1 2\nb 3 4\na 5 6\n").len(), 1);
    for allowed in ["a 1 2\na 3 4\nb 5 6\n", "a 1 2\nb 4 5\na 3 6\n", "a 1 4\nb 2 3\nb 5 6\n", "a 1 2\nb 3 4\na 5 6"] {
        assert_eq!(interleavings(allowed), [""; 0], "{allowed}");
    }
}
