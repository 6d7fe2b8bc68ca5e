//! The events of a run, one at a time, under load.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use test_kit::Rng;

use super::cluster::{Cluster, SLOW};
use super::crew::Crew;
use super::options::Options;
use super::worker::Step;
use super::{Model, SKIPS_PER_STEP};
use crate::detached::daemon_at;
use crate::nodes::Io;
use crate::scratch::kill;

/// Something that interrupts the programs of a node, or of all nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// `lunfs restart`.
    Restart,
    /// `lunfs freeze`, and `lunfs thaw`.
    Freeze,
    /// The node unmounts, and mounts with other options.
    Mount,
    /// The node is read-only for a while.
    Remount,
    /// The kernel drops its unused dentries and inodes.
    Reclaim,
    /// The daemon is stopped, sometimes for longer than its lease.
    Pause,
    /// The node's disk is stalled, sometimes for longer than the lease.
    DiskStall,
    /// The daemon is killed after a sync, while the peers work. No program may get an error.
    KillSynced,
    /// The daemon is killed with unsynced changes and calls in flight.
    Crash,
}

impl Event {
    /// The events to draw from. A repeated one is drawn more often.
    pub(super) const ALL: [Self; 13] = [
        Self::Restart,
        Self::Restart,
        Self::Freeze,
        Self::Freeze,
        Self::Mount,
        Self::Mount,
        Self::Remount,
        Self::Reclaim,
        Self::Pause,
        Self::DiskStall,
        Self::KillSynced,
        Self::Crash,
        Self::Crash,
    ];
}

/// Asserts that a step of the main thread was not skipped: no crash is in progress when that thread uses a worker, and
/// no other worker conflicts with it.
pub(super) fn assert_done(step: Step) {
    assert!(step.is_ok());
}

/// The main thread's view of the nodes.
pub(super) struct Operator<'a> {
    cluster: &'a Cluster,
    model: &'a Arc<Model>,
    pub(super) rng: Rng,
    /// `None`: not mounted.
    crews: Vec<Option<Crew>>,
    options: Vec<Options>,
}

impl<'a> Operator<'a> {
    pub(super) fn new(cluster: &'a Cluster, model: &'a Arc<Model>, rng: Rng) -> Self {
        let count = cluster.hosts.len();
        Self {
            cluster,
            model,
            rng,
            crews: (0..count).map(|_| None).collect(),
            options: vec![Options::default(); count],
        }
    }

    pub(super) fn crew(&mut self, node: usize) -> &mut Crew {
        self.crews[node].as_mut().unwrap()
    }

    /// Starts idle workers on a mounted node, and admits commands.
    pub(super) fn open(&mut self, node: usize, options: Options) {
        self.crews[node] = Some(Crew::new(self.model, node, &self.cluster.dir(node), &options, &mut self.rng));
        *self.model.mounts[node].lock() = Some(options.clone());
        self.options[node] = options;
    }

    /// Ends all use of a node's mount.
    fn close(&mut self, node: usize) {
        *self.model.mounts[node].lock() = None;
        self.crews[node].take().unwrap().end();
    }

    pub(super) fn mount(&mut self, node: usize, options: Options) {
        self.cluster.mount(node, &options);
        self.open(node, options);
    }

    pub(super) fn unmount(&mut self, node: usize) {
        self.close(node);
        let began = self.model.tick();
        self.cluster.unmount(node);
        self.model.note_sync(node, &began);
    }

    pub(super) fn resume_all(&mut self) {
        for crew in self.crews.iter_mut().flatten() {
            crew.resume();
        }
    }

    pub(super) fn pause_all(&mut self) {
        for crew in self.crews.iter_mut().flatten() {
            crew.pause();
        }
    }

    /// Compares everything with the model, on each node. The workers stay paused.
    pub(super) fn verify(&mut self) {
        self.pause_all();
        for crew in self.crews.iter_mut().flatten() {
            assert_done(crew.pause().verify_files());
            assert_done(crew.pause().verify_names());
        }
    }

    /// Waits until the running workers have done about `steps` operations. The report notices if they hang.
    pub(super) fn run_for(&self, steps: u64) {
        let end = self.model.attempts.load(Ordering::Relaxed) + steps * SKIPS_PER_STEP;
        while self.model.attempts.load(Ordering::Relaxed) < end {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn sleep_up_to(&mut self, milliseconds: u64) {
        std::thread::sleep(Duration::from_millis(self.rng.below(milliseconds)));
    }

    pub(super) fn cause(&mut self, event: Event) {
        // Node 0 is never mounted read-only.
        let drawn = self.rng.index(self.crews.len());
        let needs_writer = matches!(event, Event::Freeze | Event::Remount);
        let node = if needs_writer && !self.options[drawn].is_writable() { 0 } else { drawn };
        self.model.report.note(&format!("{event:?} on node {node}"));
        self.model.events.fetch_add(1, Ordering::SeqCst);
        match event {
            Event::Restart => self.cluster.lunfs(node, "restart DIR"),
            Event::Freeze => {
                self.cluster.lunfs(node, "freeze DIR");
                self.sleep_up_to(500);
                self.cluster.lunfs(node, "thaw DIR");
            }
            Event::Mount => self.mount_again(node),
            Event::Remount => self.remount(node),
            Event::Reclaim => self.model.report.watch("the operator", format!("reclaim on node {node}"), || {
                let flags = rustix::mount::FsPickFlags::FSPICK_CLOEXEC;
                let picked = rustix::mount::fspick(rustix::fs::CWD, self.cluster.dir(node), flags);
                rustix::mount::fsconfig_reconfigure(picked.unwrap()).unwrap();
            }),
            Event::Pause => {
                let daemon = Pid::from_raw(daemon_at(&self.cluster.dir(node)) as i32).unwrap();
                kill_process(daemon, Signal::STOP).unwrap();
                self.sleep_up_to(3500);
                kill_process(daemon, Signal::CONT).unwrap();
            }
            Event::DiskStall => {
                self.cluster.hosts[node].disk().set(Io::Held);
                self.sleep_up_to(3500);
                self.cluster.hosts[node].disk().set(SLOW);
            }
            Event::KillSynced => self.kill_synced(node),
            Event::Crash => self.crash(node),
        }
        self.model.events.fetch_add(1, Ordering::SeqCst);
        self.resume_all();
    }

    fn mount_again(&mut self, node: usize) {
        self.unmount(node);
        self.run_for(20);
        let mut options = Options::draw(&mut self.rng);
        if node != 0 && self.rng.one_in(4) {
            options.0.push("ro");
        }
        self.mount(node, options);
    }

    fn remount(&mut self, node: usize) {
        let writable = self.options[node].clone();
        for mode in ["ro", "rw"] {
            self.close(node);
            let options = Options([&writable.0[..], &[mode]].concat());
            self.cluster.remount(node, &options);
            self.open(node, if mode == "ro" { options } else { writable.clone() });
            self.crew(node).resume();
            self.run_for(20);
        }
    }

    /// Returns when a new daemon serves the mount.
    fn kill_daemon(&self, node: usize) {
        let dir = self.cluster.dir(node);
        let old = daemon_at(&dir);
        self.model.report.kills.fetch_add(1, Ordering::SeqCst);
        kill(old);
        self.model.report.watch("the operator", format!("the replacement of the daemon of node {node}"), || {
            // The kernel does not cache statfs(2).
            while daemon_at(&dir) == old || crate::command::run("stat", ["-f".as_ref(), &*dir]).status != 0 {
                std::thread::sleep(Duration::from_millis(20));
            }
        });
    }

    fn kill_synced(&mut self, node: usize) {
        let model = self.model;
        let _no_commands = model.mounts[node].lock();
        self.crew(node).pause();
        let began = model.tick();
        self.cluster.lunfs(node, "sync DIR");
        model.note_sync(node, &began);
        self.kill_daemon(node);
    }

    /// The peers are paused, because the model cannot tell which of their reads come before the rollback.
    fn crash(&mut self, node: usize) {
        let options = self.options[node].clone();
        for peer in (0..self.crews.len()).filter(|peer| *peer != node) {
            self.crew(peer).pause();
        }
        self.run_for(5);
        // Documented limit: with this option, a call in flight continues on the older state.
        if options.has("on_loss=continue") || self.rng.one_in(4) {
            self.crew(node).pause();
        }
        self.model.is_crashing.store(true, Ordering::SeqCst);
        self.kill_daemon(node);
        self.close(node);
        self.model.is_crashing.store(false, Ordering::SeqCst);
        self.cluster.lunfs(node, "clear DIR");
        // The first sync reports the loss.
        self.cluster.try_lunfs("the operator", node, "sync DIR");
        self.cluster.lunfs(node, "sync DIR");
        self.open(node, options);
        assert_done(self.crew(node).pause().check_files_after_crash());
        assert_done(self.crew(0).pause().remove_unsynced_names(node));
        self.verify();
    }
}
