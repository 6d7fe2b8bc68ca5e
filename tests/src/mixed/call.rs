//! The calls that a worker sends to the agent of its node, and their encoding.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;

use serde::{Deserialize, Serialize};

/// The agent opens it at its first use, and keeps it until [`Call::Close`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct Descriptor {
    pub(super) path: String,
    pub(super) flags: i32,
}

/// The system calls that move the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Interface {
    Plain,
    Vectored,
    Aio,
    IoUring,
    Sendfile,
    Splice,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Attribute {
    Mode,
    Owner,
    /// An empty value stands for a missing attribute.
    Extended(u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LockKind {
    Flock,
    OpenFile,
    Process,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Lock {
    pub(super) kind: LockKind,
    pub(super) is_exclusive: bool,
    pub(super) offset: usize,
    pub(super) len: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum EntryKind {
    File,
    Symlink,
    /// It contains one file with the content.
    Directory,
}

/// A call comes with a payload, and returns bytes or an error number.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Call {
    Write {
        file: Descriptor,
        offset: usize,
        via: Interface,
    },
    Read {
        file: Descriptor,
        offset: usize,
        len: usize,
        via: Interface,
    },
    Store {
        file: Descriptor,
        offset: usize,
        syncs: bool,
    },
    Load {
        file: Descriptor,
        offset: usize,
        len: usize,
    },
    /// Maps the file, and unmaps it without an access.
    Map(Descriptor),
    Copy {
        from: Descriptor,
        from_offset: usize,
        to: Descriptor,
        offset: usize,
        len: usize,
    },
    Truncate {
        file: Descriptor,
        size: usize,
    },
    Allocate {
        file: Descriptor,
        mode: i32,
        offset: usize,
        len: usize,
    },
    Fsync {
        file: Descriptor,
        is_data_only: bool,
    },
    Advise {
        file: Descriptor,
        offset: usize,
        len: usize,
        advice: i32,
    },
    Fstat(Descriptor),
    SeekEnd(Descriptor),
    Stat(String),
    /// Closes the thread's descriptors of the path, and removes their mappings.
    CloseAll(String),
    Open(Descriptor),
    Close(Descriptor),
    Lock {
        file: Descriptor,
        lock: Lock,
        waits: bool,
    },
    Unlock {
        file: Descriptor,
        lock: Lock,
    },
    JournalData(Descriptor),
    Set(String, Attribute),
    Get(String, Attribute),
    MakeDirectory(String),
    Create(String, EntryKind),
    /// Creates a file with `O_TMPFILE`, and links it.
    CreateUnnamed(String),
    /// Returns the entry's kind as one byte, and its content.
    Inspect(String),
    Link(String, String),
    Rename {
        from: String,
        to: String,
        flags: u32,
    },
    Remove(String),
    /// Returns the names, each followed by a slash.
    List {
        path: String,
        stats: bool,
    },
}

pub(super) type Reply = Result<Vec<u8>, i32>;

fn send(mut stream: &UnixStream, head: &[u8], body: &[u8]) -> io::Result<()> {
    stream.write_all(&[&(head.len() as u32).to_le_bytes(), &(body.len() as u32).to_le_bytes(), head].concat())?;
    stream.write_all(body)
}

fn receive(mut stream: &UnixStream) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let mut lengths = [[0; 4]; 2];
    stream.read_exact(lengths.as_flattened_mut())?;
    let [mut head, mut body] = lengths.map(|len| vec![0; u32::from_le_bytes(len) as usize]);
    stream.read_exact(&mut head)?;
    stream.read_exact(&mut body)?;
    Ok((head, body))
}

/// The worker's side. An error means that the agent has ended.
pub(super) fn request(stream: &UnixStream, call: &Call, payload: &[u8]) -> io::Result<Reply> {
    send(stream, &serde_json::to_vec(call)?, payload)?;
    let (head, body) = receive(stream)?;
    Ok(head.try_into().map_or(Ok(body), |errno| Err(i32::from_le_bytes(errno))))
}

/// The agent's side. Returns when the worker has gone.
pub(super) fn serve(stream: &UnixStream, mut execute: impl FnMut(Call, &[u8]) -> Reply) -> io::Result<()> {
    loop {
        let (head, payload) = receive(stream)?;
        match execute(serde_json::from_slice(&head)?, &payload) {
            Ok(body) => send(stream, &[], &body)?,
            Err(errno) => send(stream, &errno.to_le_bytes(), &[])?,
        }
    }
}
