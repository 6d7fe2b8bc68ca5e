//! Records the operations of one thread, and which of them are guaranteed to be durable.

use std::collections::BTreeMap;

use super::names::{Event, Names, Node, parent};
use crate::data;

/// Identifies a file in the history; not its inode number.
pub type FileId = u64;

/// An object that fsync can make durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    /// A file.
    File(FileId),
    /// The entries of a directory.
    Dir(u64),
}

/// The thread's own directory, as a [`Key::Dir`].
pub(super) const OWN: u64 = 0;
/// The directory in which all threads work.
pub(super) const SHARED: u64 = 1;

/// A change of a file's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Data number `id` was written.
    Write { id: u64, at: u64, len: u64 },
    /// The size was set.
    Truncate { to: u64 },
}

/// The recorded content of a file.
#[derive(Debug, Clone, Default)]
pub struct FileState {
    /// The content at the last acknowledged fsync.
    pub base: Vec<u8>,
    /// The content that a read returns now.
    pub current: Vec<u8>,
    /// The changes since that fsync, including the one in flight.
    pub changes: Vec<Change>,
}

impl FileState {
    /// Makes a change in `current`.
    fn apply(&mut self, change: Change) {
        match change {
            Change::Write { id, at, len } => {
                let (start, end) = (at as usize, (at + len) as usize);
                if self.current.len() < end {
                    self.current.resize(end, 0);
                }
                data::fill(id, at, &mut self.current[start..end]);
            }
            Change::Truncate { to } => self.current.resize(to as usize, 0),
        }
    }
}

/// An operation that was issued and has not returned.
#[derive(Debug, Clone)]
struct InFlight {
    /// The objects that it changes.
    keys: Vec<Key>,
    /// Its change of a file's content.
    change: Option<(FileId, Change)>,
}

/// The history of one thread.
#[derive(Debug, Clone)]
pub struct History {
    /// The index of the thread.
    pub thread: u64,
    /// The names that are guaranteed to be durable.
    pub synced: Names,
    /// The later operations in order, each with its sequence number, including the one in flight.
    pub pending: Vec<(u64, Event)>,
    /// The names as the thread sees them.
    pub now: Names,
    /// The files.
    pub files: BTreeMap<FileId, FileState>,
    /// For each object, the sequence number of its last change.
    touched: BTreeMap<Key, u64>,
    in_flight: Option<InFlight>,
    /// A line for each operation since the last crash, to diagnose a failure.
    log: Vec<String>,
    next_number: u64,
    next_id: u64,
}

impl History {
    /// The empty history of a thread.
    #[must_use]
    pub fn new(thread: u64) -> Self {
        Self {
            thread,
            synced: Names::default(),
            pending: Vec::new(),
            now: Names::default(),
            files: BTreeMap::new(),
            touched: BTreeMap::new(),
            in_flight: None,
            log: Vec::new(),
            next_number: 1,
            next_id: (thread + 1) << 32,
        }
    }

    /// A number that no file, directory or data had before.
    pub fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    /// The thread's own directory.
    #[must_use]
    pub fn own(&self) -> String {
        format!("t{}", self.thread)
    }

    /// Whether a path belongs to this thread.
    #[must_use]
    pub fn owns(&self, path: &str) -> bool {
        path.starts_with(&format!("t{}/", self.thread)) || path.starts_with(&format!("shared/t{}-", self.thread))
    }

    /// The key of a directory by its path.
    #[must_use]
    pub fn dir_key(&self, dir: &str) -> Key {
        if dir == "shared" {
            return Key::Dir(SHARED);
        }
        match self.now.paths.get(dir) {
            Some(Node::Dir(id)) => Key::Dir(*id),
            _ => Key::Dir(OWN),
        }
    }

    fn node_key(&self, path: &str) -> Option<Key> {
        match self.now.paths.get(path)? {
            Node::File(file) => Some(Key::File(*file)),
            Node::Dir(_) | Node::Link(_) => None,
        }
    }

    /// The inodes that an operation changes. An fsync of any of them makes it durable.
    fn touches(&self, event: &Event) -> Vec<Key> {
        let dir_of = |path: &str| self.dir_key(parent(path));
        let mut keys = match event {
            Event::Create { path, file, .. } => vec![dir_of(path), Key::File(*file)],
            Event::Mkdir { path, dir } => vec![dir_of(path), Key::Dir(*dir)],
            Event::Symlink { path, .. } | Event::Unlink { path } | Event::Rmdir { path } => vec![dir_of(path)],
            // The directory of the old name does not change.
            Event::Link { from, to } => {
                let mut keys = vec![dir_of(to)];
                keys.extend(self.node_key(from));
                keys
            }
            Event::Rename { from, to } => {
                let mut keys = vec![dir_of(from), dir_of(to)];
                keys.extend(self.node_key(from));
                keys
            }
            Event::Exchange { a, b } => {
                let mut keys = vec![dir_of(a), dir_of(b)];
                keys.extend(self.node_key(a));
                keys.extend(self.node_key(b));
                keys
            }
            Event::Chmod { file, .. } => vec![Key::File(*file)],
            Event::Size => vec![],
        };
        keys.dedup();
        keys
    }

    /// Records an operation on names before it is issued.
    pub fn begin(&mut self, event: Event) {
        let keys = self.touches(&event);
        if let Event::Create { file, .. } = &event {
            self.files.insert(*file, FileState::default());
        }
        self.log.push(format!("{}: {event:?}", self.next_number));
        self.pending.push((self.next_number, event));
        self.in_flight = Some(InFlight { keys, change: None });
    }

    /// Records a change of content before it is issued.
    pub fn begin_change(&mut self, file: FileId, change: Change) {
        let state = self.files.get_mut(&file).expect("only known files are changed");
        state.changes.push(change);
        let size = state.current.len() as u64;
        let resizes = match change {
            Change::Write { at, len, .. } => at + len > size,
            Change::Truncate { to } => to != size,
        };
        // An overwrite changes nothing but times, which need not reach the journal before their fsync.
        let keys = if resizes { vec![Key::File(file)] } else { vec![] };
        self.log.push(format!("{}: file {file}: {change:?}, was {size} bytes long", self.next_number));
        self.pending.push((self.next_number, Event::Size));
        self.in_flight = Some(InFlight { keys, change: Some((file, change)) });
    }

    /// Records that the operation in flight has succeeded.
    pub fn done(&mut self) {
        let InFlight { keys, change } = self.in_flight.take().expect("something was begun");
        if let Some((file, change)) = change {
            self.files.get_mut(&file).unwrap().apply(change);
        }
        let (number, event) = self.pending.last().expect("what was begun is pending");
        self.now.apply(event);
        for key in keys {
            self.touched.insert(key, *number);
        }
        self.next_number += 1;
    }

    /// Records that the content and size of a file are durable.
    pub fn content_acknowledged(&mut self, file: FileId) {
        self.log.push(format!("   content of file {file} acknowledged"));
        let state = self.files.get_mut(&file).unwrap();
        state.base.clone_from(&state.current);
        state.changes.clear();
    }

    /// Records that all changes of a file's inode, or of a directory's entries, are durable, and so is everything that
    /// entered the journal before them.
    pub fn inode_acknowledged(&mut self, key: Key) {
        let upto = self.touched.get(&key).copied().unwrap_or(0);
        self.log.push(format!("   {key:?} acknowledged, and all up to {upto}"));
        let split = self.pending.partition_point(|(number, _)| *number <= upto);
        for (_, event) in self.pending.drain(..split) {
            self.synced.apply(&event);
        }
        if let Key::File(file) = key {
            self.content_acknowledged(file);
        }
    }

    /// Treats every operation that has returned as durable, for a thread whose node has not crashed.
    pub fn all_acknowledged(&mut self) {
        let returned = self.pending.len() - usize::from(self.in_flight.is_some());
        for (_, event) in self.pending.drain(..returned) {
            self.synced.apply(&event);
        }
        let in_flight = self.in_flight.as_ref().and_then(|in_flight| in_flight.change);
        for (file, state) in &mut self.files {
            state.base.clone_from(&state.current);
            state.changes =
                in_flight.iter().filter(|(changed, _)| changed == file).map(|(_, change)| *change).collect();
        }
    }

    /// A line for each operation since the last crash.
    #[must_use]
    pub fn log(&self) -> &[String] {
        &self.log
    }

    /// Continues from the state that a crash has left.
    pub fn restart(&mut self, names: Names, contents: BTreeMap<FileId, Vec<u8>>) {
        self.log.clear();
        self.pending.clear();
        self.touched.clear();
        self.in_flight = None;
        self.next_number += 1;
        self.files = contents
            .into_iter()
            .map(|(file, content)| (file, FileState { base: content.clone(), current: content, changes: Vec::new() }))
            .collect();
        self.synced = names.clone();
        self.now = names;
    }
}
