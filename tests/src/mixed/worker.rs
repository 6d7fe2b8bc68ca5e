//! A worker draws operations, has its node's agent execute them, and checks the results.

use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use test_kit::Rng;

use super::call::{self, Call, Reply};
use super::options::Options;
use super::profile::{Operation, Profile};
use super::{FILES, Model};

/// Documented limit: some calls fail with EINTR in rare races, and succeed when they are repeated.
const ATTEMPTS: usize = 3;

/// Why an operation has had no checked result.
pub(super) enum Skipped {
    /// It conflicts with a call in flight, or does not fit the state of the model or the mount.
    Unsuited,
    /// The node's daemon is being killed.
    Crash,
}

pub(super) type Step = Result<(), Skipped>;

pub(super) struct Worker {
    pub(super) model: Arc<Model>,
    pub(super) node: usize,
    pub(super) index: usize,
    pub(super) rng: Rng,
    pub(super) options: Options,
    pub(super) profile: Arc<Profile>,
    pub(super) agent: UnixStream,
    /// The index of the data file in whose history the calls are recorded.
    pub(super) subject: Option<usize>,
    /// The worker holds a file lock or an open file across other operations.
    pub(super) is_nested: bool,
}

impl Worker {
    fn name(&self) -> String {
        format!("node {} worker {}", self.node, self.index)
    }

    pub(super) fn fail(&self, reason: &str) -> ! {
        let history = match self.subject {
            Some(file) => {
                format!("\n--- the last calls on {}\n{}", FILES[file].path, self.model.files[file].lock().history())
            }
            None => format!("\n--- the last calls on names\n{}", self.model.names.lock().history()),
        };
        self.model.report.fail(&format!("{}: {reason}{history}", self.name()))
    }

    fn is_crashing(&self) -> bool {
        self.model.is_crashing.load(Ordering::SeqCst)
    }

    /// Sends a call even during a crash.
    pub(super) fn send(&self, call: &Call, payload: &[u8]) -> Option<Reply> {
        let (name, text) = (self.name(), format!("{call:?} with {} bytes", payload.len()));
        let report = &self.model.report;
        let began = report.seconds();
        let reply = report.watch(&name, text.clone(), || call::request(&self.agent, call, payload)).ok();
        let result = reply.as_ref().map(|reply| reply.as_ref().map(Vec::len));
        let line = format!("{began:8.3}..{:.3} {name}: {text}: {result:?}", report.seconds());
        match self.subject {
            Some(file) => self.model.files[file].lock().record(line),
            None => self.model.names.lock().record(line),
        }
        reply
    }

    /// Makes a call that may fail with one of `errors`.
    pub(super) fn try_call(&self, call: &Call, payload: &[u8], errors: &[i32]) -> Result<Reply, Skipped> {
        for _ in 0..ATTEMPTS {
            if self.is_crashing() {
                return Err(Skipped::Crash);
            }
            match self.send(call, payload) {
                _ if self.is_crashing() => return Err(Skipped::Crash),
                None => self.fail(&format!("the agent has ended, probably by SIGBUS, during {call:?}")),
                Some(Err(libc::EINTR)) => self.model.report.note(&format!("{}: EINTR from {call:?}", self.name())),
                // Documented limit: the kernel cannot follow a peer's move of a directory during a local rename.
                Some(Err(libc::ESTALE)) if self.model.names.lock().meets_directory(call) => {
                    self.model.report.note(&format!("{}: ESTALE from {call:?}", self.name()));
                }
                Some(Err(errno)) if !errors.contains(&errno) => {
                    self.fail(&format!("{call:?} fails: {}", std::io::Error::from_raw_os_error(errno)))
                }
                Some(reply) => return Ok(reply),
            }
        }
        self.fail(&format!("{call:?} keeps failing with EINTR or ESTALE"))
    }

    pub(super) fn call(&self, call: &Call, payload: &[u8]) -> Result<Vec<u8>, Skipped> {
        Ok(self.try_call(call, payload, &[])?.unwrap())
    }

    /// Makes a call that has to return `expected`.
    pub(super) fn expect(&self, call: &Call, payload: &[u8], expected: &[u8]) -> Step {
        self.compare(call, &self.call(call, payload)?, expected);
        Ok(())
    }

    pub(super) fn compare(&self, call: &Call, found: &[u8], expected: &[u8]) {
        if found == expected {
            self.model.checked_bytes.fetch_add(found.len() as u64, Ordering::Relaxed);
            return;
        }
        let wrong: Vec<usize> =
            (0..found.len().max(expected.len())).filter(|at| found.get(*at) != expected.get(*at)).collect();
        let (first, last) = (wrong[0], wrong[wrong.len() - 1]);
        let excerpt =
            |bytes: &[u8]| format!("{} bytes, there {:02x?}", bytes.len(), &bytes[first..bytes.len().min(first + 16)]);
        self.fail(&format!(
            "{call:?} returns {} wrong bytes in {first}..={last} of its result\nfound    {}\nexpected {}",
            wrong.len(),
            excerpt(found),
            excerpt(expected)
        ));
    }

    pub(super) fn work(&mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::SeqCst) && !self.is_crashing() {
            if self.follow_profile().and_then(|()| self.step()).is_err() {
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    fn follow_profile(&mut self) -> Step {
        let current = Arc::clone(&self.model.profile.lock());
        let previous = std::mem::replace(&mut self.profile, current);
        if self.profile.closes_files && !Arc::ptr_eq(&previous, &self.profile) {
            for (file, spec) in FILES.iter().enumerate() {
                self.subject = Some(file);
                self.call(&Call::CloseAll(spec.path.into()), &[])?;
            }
        }
        Ok(())
    }

    /// Runs a few operations while the worker holds something.
    pub(super) fn nested_steps(&mut self) {
        let subject = self.subject;
        self.is_nested = true;
        for _ in 0..self.rng.below(4) {
            self.step().ok();
        }
        self.is_nested = false;
        self.subject = subject;
    }

    fn step(&mut self) -> Step {
        use Operation as O;
        let operation = *self.rng.pick(&self.profile.operations);
        let file = *self.rng.pick(&self.profile.files);
        self.subject = (operation < O::Create).then_some(file);
        let step = match operation {
            O::Read => self.read(file),
            O::Load => self.load(file),
            O::Map => self.map(file),
            O::Fsync => self.fsync(file),
            O::Advise => self.advise(file),
            O::Stat => self.stat(file),
            O::GetAttribute => self.get_attribute(file),
            O::Inspect => self.inspect(),
            O::Scan => self.scan(),
            O::Close | O::Lock | O::HoldOpen if self.is_nested => Err(Skipped::Unsuited),
            O::Close => self.expect(&Call::CloseAll(FILES[file].path.into()), &[], &[]),
            O::Lock => self.lock(file),
            O::HoldOpen => self.hold_open(),
            _ if !self.options.is_writable() => Err(Skipped::Unsuited),
            O::Write => self.write(file),
            O::Append => self.append(file),
            O::Store => self.store(file),
            O::Copy => self.copy(file),
            O::Truncate => self.truncate(file),
            O::Allocate => self.allocate(file),
            O::SetAttribute => self.set_attribute(file),
            O::Create => self.create(),
            O::Link => self.link(),
            O::Rename => self.rename(),
            O::Remove => self.remove(),
        };
        self.model.attempts.fetch_add(if step.is_ok() { super::SKIPS_PER_STEP } else { 1 }, Ordering::Relaxed);
        if step.is_ok() {
            *self.model.completed.lock().entry(operation).or_default() += 1;
        }
        step
    }
}
