//! Tests SQLite in all its journal modes: an acknowledged commit survives a kill of the program and of the daemon.

use std::path::Path;
use std::process::Command;

use lunfs_tests::command::run;
use lunfs_tests::need;
use lunfs_tests::rng::{Rng, seed};
use lunfs_tests::site::Mode;
use lunfs_tests::watchdog::{Watchdog, step};

use super::process::Process;
use super::workspace::Workspace;

const SCRIPT: &str = include_str!("sqlite.py");
const WRITERS: usize = 2;

/// Each journal mode, with the weakest `synchronous` setting under which a commit is durable when it returns. For
/// `delete` that is EXTRA: FULL does not sync the directory after unlinking the journal, so a crash may bring it back.
const MODES: [(&str, &str); 4] = [("wal", "FULL"), ("truncate", "FULL"), ("persist", "FULL"), ("delete", "EXTRA")];

struct Database<'a> {
    path: &'a Path,
    mode: &'static str,
    synchronous: &'static str,
    /// For each writer, the last commit that is known to be durable.
    known: [usize; WRITERS],
}

impl Database<'_> {
    fn command(&self, what: &str, more: &[&str]) -> Command {
        let mut command = Command::new("python3");
        command.args(["-c", SCRIPT, what]).arg(self.path).args([self.mode, self.synchronous]).args(more);
        command
    }

    #[track_caller]
    fn run(&self, what: &str) -> String {
        lunfs_tests::command::finish(self.command(what, &[])).ok().stdout
    }

    fn writers(&self) -> Vec<Process> {
        (0..WRITERS).map(|writer| Process::start(self.command("write", &[&writer.to_string()]))).collect()
    }

    /// Records the last commit that a dead writer has printed as acknowledged.
    fn record_acknowledged(&mut self, writer: usize, lines: &str) {
        // An incomplete last line does not count as an acknowledgement.
        let mut whole = lines.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        if let Some(last) = whole.next_back() {
            self.known[writer] = last.trim().parse().unwrap();
        }
    }

    /// Asserts that the database is consistent, and has each writer's acknowledged commits and at most one more.
    #[track_caller]
    fn check(&mut self) {
        let found = self.run("check");
        for line in found.lines() {
            let (writer, last) = line.split_once(' ').unwrap();
            let (writer, last): (usize, usize) = (writer.parse().unwrap(), last.parse().unwrap());
            let known = self.known[writer];
            assert!(
                (known..=known + 1).contains(&last),
                "{}: writer {writer} was told of {known} commits, and {last} are there",
                self.path.display()
            );
            self.known[writer] = last;
        }
        assert_eq!(found.lines().count(), WRITERS, "each writer had commits: {found}");
    }
}

#[test]
fn sqlite_keeps_every_commit() {
    Mode::usual().need_writable_mappings();
    let rounds = need::amount(2, 30);
    let _watchdog = Watchdog::minutes("sqlite_keeps_every_commit", need::amount(15, 90));
    let workspace = Workspace::new("sqlite", "512M", &["python3"]);
    run("python3", ["-c", "import sqlite3"]).ok();
    let seed = seed();
    println!("{rounds} rounds in each of {} journal modes; repeat with LUNFS_SEED={seed}", MODES.len());
    let mut rng = Rng::new(seed);
    let paths = MODES.map(|(mode, _)| workspace.path(&format!("{mode}.db")));
    let mut databases: Vec<Database<'_>> = MODES
        .iter()
        .zip(&paths)
        .map(|((mode, synchronous), path)| Database { path, mode, synchronous, known: [0; WRITERS] })
        .collect();

    let mut mount = workspace.mount();
    databases.iter().for_each(|database| drop(database.run("setup")));
    for round in 0..rounds {
        for database in &mut databases {
            let _step = step(&format!("{} in round {round} of seed {seed}", database.mode));
            // Kill one of the two writers; the other continues.
            let mut writers = database.writers();
            for writer in &mut writers {
                writer.wait_for_lines(1 + rng.below(40) as usize);
            }
            let lines = writers.remove(0).kill();
            database.record_acknowledged(0, &lines);
            let more = writers[0].lines() + 2;
            writers[0].wait_for_lines(more);
            let lines = writers.remove(0).kill();
            database.record_acknowledged(1, &lines);
            database.check();

            // Kill the daemon while both writers run.
            let mut writers = database.writers();
            for writer in &mut writers {
                writer.wait_for_lines(1 + rng.below(40) as usize);
            }
            mount.kill();
            for (number, writer) in writers.into_iter().enumerate() {
                database.record_acknowledged(number, &writer.kill());
            }
            mount = workspace.mount();
            database.check();
        }
    }
    workspace.umount(mount);
    let mount = workspace.mount();
    databases.iter_mut().for_each(Database::check);
    workspace.umount(mount);
    let commits: usize = databases.iter().flat_map(|database| database.known).sum();
    println!("{commits} commits acknowledged, none lost");
}
