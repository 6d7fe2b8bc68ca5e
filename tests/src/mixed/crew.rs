//! The agent and the workers of one mounted node.

use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use test_kit::Rng;

use super::Model;
use super::options::Options;
use super::worker::Worker;
use crate::scratch::{Leftover, forget, remember};

const WORKERS: usize = 3;

pub(super) struct Crew {
    agent: Child,
    idle: Vec<Worker>,
    running: Vec<JoinHandle<Worker>>,
    stop: Arc<AtomicBool>,
}

impl Crew {
    /// Starts the agent in the mount on `dir`. The workers are idle.
    pub(super) fn new(model: &Arc<Model>, node: usize, dir: &Path, options: &Options, rng: &mut Rng) -> Self {
        let socket = dir.with_extension("socket");
        let listener = OwnedFd::from(UnixListener::bind(&socket).unwrap());
        let agent = Command::new(&model.agent).arg(dir).stdin(listener).process_group(0).spawn().unwrap();
        remember(Leftover::Daemon(agent.id()));
        model.report.note_agent(node, agent.id());
        let worker = |index| Worker {
            model: Arc::clone(model),
            node,
            index,
            rng: rng.fork(),
            options: options.clone(),
            profile: Arc::clone(&model.profile.lock()),
            agent: UnixStream::connect(&socket).unwrap(),
            subject: None,
            is_nested: false,
        };
        let idle = (0..WORKERS).map(worker).collect();
        std::fs::remove_file(socket).unwrap();
        Self { agent, idle, running: Vec::new(), stop: Arc::default() }
    }

    pub(super) fn resume(&mut self) {
        self.stop.store(false, Ordering::SeqCst);
        for mut worker in self.idle.drain(..) {
            let stop = Arc::clone(&self.stop);
            self.running.push(std::thread::spawn(move || {
                worker.work(&stop);
                worker
            }));
        }
    }

    /// Waits for the operations in flight, and returns an idle worker. Descriptors and mappings stay.
    pub(super) fn pause(&mut self) -> &mut Worker {
        self.stop.store(true, Ordering::SeqCst);
        self.idle.extend(self.running.drain(..).map(|thread| thread.join().unwrap()));
        &mut self.idle[0]
    }

    /// Returns when the agent has closed its files.
    pub(super) fn end(mut self) {
        let worker = self.pause();
        let (model, node) = (Arc::clone(&worker.model), worker.node);
        self.agent.kill().unwrap();
        model.report.watch(&format!("the agent of node {node}"), "its exit".into(), || self.agent.wait().unwrap());
        forget(&Leftover::Daemon(self.agent.id()));
    }
}
