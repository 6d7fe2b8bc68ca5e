//! Defines the ioctls for the user and group quotas of a mounted volume, and their client. FUSE does not forward
//! quotactl(2).
//!
//! An ioctl reaches the daemon through any file or directory of the mount, and identifies the calling process. Numbers
//! are in native byte order, because both sides are the same program.

// Safe Rust cannot make an ioctl.
#![allow(unsafe_code)]

pub mod directory;

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::io::Errno;
use rustix::ioctl::{NoArg, Opcode, Updater, opcode};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The argument and the result of the ioctls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct Record {
    /// One of [`kind`].
    pub kind: u32,
    /// The user or group ID.
    pub id: u32,
    /// Hard limit, in blocks; zero: none.
    pub limit_blocks: u64,
    /// The usage above which the daemon logs a warning, in blocks; zero: never.
    pub warn_blocks: u64,
    /// The usage, in blocks.
    pub used_blocks: u64,
    /// Which of the three values [`command::SET`] changes: bits of [`set`].
    pub set: u32,
    /// In a reply: one of [`mode`].
    pub mode: u32,
}

/// Values of `Record::kind`.
pub mod kind {
    /// A user quota.
    pub const USER: u32 = 0;
    /// A group quota.
    pub const GROUP: u32 = 1;
}

/// Bits of `Record::set`.
pub mod set {
    /// The hard limit.
    pub const LIMIT: u32 = 1;
    /// The warning level.
    pub const WARN: u32 = 2;
    /// The usage.
    pub const USED: u32 = 4;
}

/// Values of `Record::mode`: the `quota=` option of the mount.
pub mod mode {
    /// No accounting and no enforcement.
    pub const OFF: u32 = 0;
    /// Usage is accounted, but limits are not enforced.
    pub const ACCOUNT: u32 = 1;
    /// Usage is accounted, and limits are enforced.
    pub const ON: u32 = 2;
    /// As `ON`, without log messages.
    pub const QUIET: u32 = 3;
}

/// The ioctls.
pub mod command {
    use super::{Opcode, Record, opcode};

    /// The ioctl type. Linux does not use the numbers below with this letter (ioctl-number.rst).
    const LETTER: u8 = b'L';

    /// Gets the record of one user or group. Unprivileged users may get their own and those of their groups.
    pub const GET: Opcode = opcode::read_write::<Record>(LETTER, 0x71);
    /// Gets the first non-empty record of the kind from the ID on; ENOENT after the last one. Needs `CAP_SYS_ADMIN`.
    pub const NEXT: Opcode = opcode::read_write::<Record>(LETTER, 0x72);
    /// Changes the values that `set` selects, and returns the updated record. Needs `CAP_SYS_ADMIN`.
    pub const SET: Opcode = opcode::read_write::<Record>(LETTER, 0x73);
    /// Brings the quota file up to date. Needs `CAP_SYS_ADMIN`.
    pub const SYNC: Opcode = opcode::none(LETTER, 0x74);
}

/// A handle for the quota ioctls of a mounted volume.
#[derive(Debug)]
pub struct Mounted(File);

impl Mounted {
    /// Opens `path`, which may be any file or directory of the volume.
    ///
    /// # Errors
    /// `path` cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        File::open(path).map(Self)
    }

    /// Issues `GET`, `NEXT` or `SET`.
    fn call<const COMMAND: Opcode>(&self, mut record: Record) -> io::Result<Record> {
        // SAFETY: these commands read and write one `Record`, as their opcodes encode, and every bit pattern is a valid
        // `Record`.
        unsafe { rustix::ioctl::ioctl(&self.0, Updater::<COMMAND, Record>::new(&mut record))? };
        Ok(record)
    }

    /// See [`command::GET`].
    ///
    /// # Errors
    /// Those of the ioctl; ENOTTY outside lunfs.
    pub fn get(&self, kind: u32, id: u32) -> io::Result<Record> {
        self.call::<{ command::GET }>(Record { kind, id, ..Record::default() })
    }

    /// See [`command::NEXT`].
    ///
    /// # Errors
    /// As [`Self::get`]; EPERM without `CAP_SYS_ADMIN`.
    pub fn next(&self, kind: u32, id: u32) -> io::Result<Option<Record>> {
        match self.call::<{ command::NEXT }>(Record { kind, id, ..Record::default() }) {
            Err(error) if error.raw_os_error() == Some(Errno::NOENT.raw_os_error()) => Ok(None),
            found => found.map(Some),
        }
    }

    /// See [`command::SET`].
    ///
    /// # Errors
    /// As [`Self::next`].
    pub fn set(&self, record: Record) -> io::Result<Record> {
        self.call::<{ command::SET }>(record)
    }

    /// See [`command::SYNC`].
    ///
    /// # Errors
    /// As [`Self::next`].
    pub fn sync(&self) -> io::Result<()> {
        // SAFETY: this command has no argument.
        unsafe { rustix::ioctl::ioctl(&self.0, NoArg::<{ command::SYNC }>::new())? };
        Ok(())
    }
}

const _: () = assert!(size_of::<Record>() == 40);
