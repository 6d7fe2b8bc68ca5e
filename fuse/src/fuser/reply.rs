//! Sends the results of handlers through fuser's reply objects.

use fuser::{FileHandle, FopenFlags, Generation, ReplyAttr, ReplyCreate, ReplyEmpty, ReplyEntry, ReplyXattr};

use super::super::{Attributes, Entry, Errno, Opened};
use super::convert;

/// This transport uses no file handles; the node ID identifies the file.
pub(super) const NO_HANDLE: FileHandle = FileHandle(0);

pub(super) fn send_created(reply: ReplyCreate, result: Result<(Entry, Opened), Errno>) {
    match result {
        Ok((entry, opened)) => {
            let attr = convert::file_attr(&entry.attr, entry.node.0);
            reply.created(&entry.valid, &attr, Generation(entry.attr.generation), NO_HANDLE, open_flags(opened));
        }
        Err(errno) => reply.error(errno.into()),
    }
}

pub(super) fn send_entry(reply: ReplyEntry, result: Result<Entry, Errno>) {
    match result {
        Ok(entry) => {
            reply.entry(&entry.valid, &convert::file_attr(&entry.attr, entry.node.0), Generation(entry.attr.generation))
        }
        Err(errno) => reply.error(errno.into()),
    }
}

pub(super) fn send_attributes(reply: ReplyAttr, result: Result<Attributes, Errno>) {
    match result {
        Ok(Attributes { attr, valid }) => reply.attr(&valid, &convert::file_attr(&attr, attr.ino.get())),
        Err(errno) => reply.error(errno.into()),
    }
}

pub(super) fn send_empty(reply: ReplyEmpty, result: Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(errno) => reply.error(errno.into()),
    }
}

/// Replies with a value for a buffer of `size` bytes, or with only its length if `size` is 0, as getxattr(2) does.
pub(super) fn send_sized(reply: ReplyXattr, size: u32, result: Result<Vec<u8>, Errno>) {
    let len = result.as_ref().map_or(0, |value| u32::try_from(value.len()).unwrap_or(u32::MAX));
    match result {
        Ok(_) if size == 0 => reply.size(len),
        Ok(value) if len <= size => reply.data(&value),
        Ok(_) => reply.error(Errno::RANGE.into()),
        Err(errno) => reply.error(errno.into()),
    }
}

pub(super) fn open_flags(opened: Opened) -> FopenFlags {
    let mut flags = FopenFlags::empty();
    flags.set(FopenFlags::FOPEN_KEEP_CACHE, opened.keep_cache);
    flags.set(FopenFlags::FOPEN_DIRECT_IO, opened.direct);
    flags
}
