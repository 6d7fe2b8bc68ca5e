//! Operations on the entries of a directory that all nodes use. The entries are symbolic links, because symlink(2)
//! creates a name and its value (the target) atomically.

use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::linearize::Operation;
use crate::rng::Rng;

/// The number of shared names.
const NAMES: usize = 4;

/// The value of each name; 0 if it does not exist.
type State = [u64; NAMES];

/// An operation on a shared name, with its result. The first field is the index of the name.
///
/// A worker moves links between the shared names and a private name that no other worker uses. So no rename has the
/// same link as source and target, a case that Linux completes without calling the filesystem.
#[derive(Debug, Clone)]
pub enum NamesOp {
    /// Creates a link with this value; false if the name existed.
    Create(usize, u64, bool),
    /// Removes the name; false if it did not exist.
    Remove(usize, bool),
    /// Moves the link to the private name, and finds this value; 0 if the name did not exist.
    Take(usize, u64),
    /// Moves the private link with this value to the name, replacing any link there.
    Put(usize, u64),
    /// The same with `RENAME_NOREPLACE`; false if the name existed.
    PutNew(usize, u64, bool),
    /// Exchanges the private link (first value) with the name's (second value). If that is 0, the name did not exist
    /// and nothing has changed.
    Swap(usize, u64, u64),
    /// Reads the value of the name.
    Lookup(usize, u64),
    /// Whether readdir returned the name.
    Listed(usize, bool),
}

impl Operation for NamesOp {
    type State = State;

    fn after(&self, state: &State) -> Option<State> {
        let mut after = *state;
        let is_consistent = match *self {
            Self::Create(name, id, succeeded) | Self::PutNew(name, id, succeeded) => {
                let can = state[name] == 0;
                if can {
                    after[name] = id;
                }
                can == succeeded
            }
            Self::Remove(name, succeeded) => (std::mem::take(&mut after[name]) != 0) == succeeded,
            Self::Take(name, id) => std::mem::take(&mut after[name]) == id,
            Self::Put(name, id) => {
                after[name] = id;
                true
            }
            Self::Swap(name, id, found) => {
                if found != 0 {
                    after[name] = id;
                }
                state[name] == found
            }
            Self::Lookup(name, id) => state[name] == id,
            Self::Listed(name, exists) => (state[name] != 0) == exists,
        };
        is_consistent.then_some(after)
    }
}

/// One worker's state in one directory.
#[derive(Debug)]
pub(super) struct NameWorker {
    dir: PathBuf,
    /// Its private name; `held` is the value of the link there.
    name: PathBuf,
    held: Option<u64>,
}

impl NameWorker {
    pub(super) fn new(dir: PathBuf, worker: usize) -> Self {
        Self { name: dir.join(format!("hand{worker}")), dir, held: None }
    }

    /// Runs a random operation. `id` is a unique value.
    pub(super) fn act(&mut self, rng: &mut Rng, id: u64) -> io::Result<Vec<NamesOp>> {
        let name = rng.below(NAMES as u64) as usize;
        let path = self.dir.join(format!("name{name}"));
        let done = match (rng.below(10), self.held) {
            (0..=3, Some(held)) => self.put_held(rng, name, &path, held)?,
            (0 | 1, None) => {
                let made = rustix::fs::symlinkat(id.to_string(), CWD, &path);
                NamesOp::Create(name, id, succeeded(made, Errno::EXIST)?)
            }
            (2 | 3, None) => {
                let taken = succeeded(rustix::fs::rename(&path, &self.name), Errno::NOENT)?;
                self.held = if taken { Some(target(&self.name)?) } else { None };
                NamesOp::Take(name, self.held.unwrap_or(0))
            }
            (4, _) => NamesOp::Remove(name, succeeded(rustix::fs::unlink(&path), Errno::NOENT)?),
            (5 | 6, _) => return self.list(),
            _ => NamesOp::Lookup(name, target(&path)?),
        };
        Ok(vec![done])
    }

    fn put_held(&mut self, rng: &mut Rng, name: usize, path: &Path, held: u64) -> io::Result<NamesOp> {
        let rename = |flags| renameat_with(CWD, &self.name, CWD, path, flags);
        Ok(match rng.below(3) {
            0 => {
                rename(RenameFlags::empty())?;
                self.held = None;
                NamesOp::Put(name, held)
            }
            1 => {
                let put = succeeded(rename(RenameFlags::NOREPLACE), Errno::EXIST)?;
                self.held = self.held.filter(|_| !put);
                NamesOp::PutNew(name, held, put)
            }
            _ => {
                let swapped = succeeded(rename(RenameFlags::EXCHANGE), Errno::NOENT)?;
                let found = if swapped { target(&self.name)? } else { 0 };
                if swapped {
                    self.held = Some(found);
                }
                NamesOp::Swap(name, held, found)
            }
        })
    }

    /// Reports each name separately, because readdir is not atomic.
    fn list(&self) -> io::Result<Vec<NamesOp>> {
        let mut listed = [false; NAMES];
        for entry in std::fs::read_dir(&self.dir)? {
            let name = entry?.file_name().into_string().expect("a name of ours");
            if let Some(name) = name.strip_prefix("name") {
                let name: usize = name.parse().expect("a name of ours");
                assert!(!std::mem::replace(&mut listed[name], true), "name{name} is listed twice");
            }
        }
        Ok(listed.into_iter().enumerate().map(|(name, exists)| NamesOp::Listed(name, exists)).collect())
    }
}

/// The value of a link; 0 if it does not exist.
fn target(path: &Path) -> io::Result<u64> {
    match std::fs::read_link(path) {
        Ok(target) => Ok(target.to_str().expect("a number").parse().expect("a number")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        Err(error) => Err(error),
    }
}

/// Whether the call succeeded. Any error other than `refused` is returned.
fn succeeded(result: rustix::io::Result<()>, refused: Errno) -> io::Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(error) if error == refused => Ok(false),
        Err(error) => Err(error.into()),
    }
}
