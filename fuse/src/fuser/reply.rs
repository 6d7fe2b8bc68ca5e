//! Sends the results of handlers through fuser's reply objects.

use std::ops::Deref;

use fuser::{
    FileHandle, FopenFlags, Generation, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyEmpty, ReplyEntry,
    ReplyIoctl, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr,
};

use super::super::{Attributes, Entry, Errno, LookupResult, Opened, StatfsReply};
use super::convert;

/// This transport uses no file handles; the node ID identifies the file.
const NO_HANDLE: FileHandle = FileHandle(0);

/// Any of fuser's reply objects. They all have a method `error`, but no common trait for it.
pub(super) trait Reply: Send + 'static {
    fn fail(self, errno: Errno);
}

macro_rules! replies {
    ($($reply:ty),*) => {
        $(impl Reply for $reply {
            fn fail(self, errno: Errno) {
                self.error(errno.into());
            }
        })*
    };
}

replies! {
    ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLseek, ReplyOpen,
    ReplyStatfs, ReplyWrite, ReplyXattr
}

pub(super) fn send_created(reply: ReplyCreate, (entry, opened): (Entry, Opened)) {
    let attr = convert::file_attr(&entry.attr, entry.node.0);
    reply.created(&entry.valid, &attr, Generation(entry.attr.generation), NO_HANDLE, open_flags(opened));
}

pub(super) fn send_opened(reply: ReplyOpen, opened: Opened) {
    reply.opened(NO_HANDLE, open_flags(opened));
}

pub(super) fn send_entry(reply: ReplyEntry, entry: Entry) {
    reply.entry(&entry.valid, &convert::file_attr(&entry.attr, entry.node.0), Generation(entry.attr.generation));
}

pub(super) fn send_lookup(reply: ReplyEntry, found: LookupResult) {
    match found {
        LookupResult::Entry(entry) => send_entry(reply, entry),
        // Inode 0 makes a negative dentry with the timeout `valid`.
        LookupResult::Nothing { valid } => reply.entry(&valid, &convert::no_attr(), Generation(0)),
    }
}

pub(super) fn send_attributes(reply: ReplyAttr, Attributes { attr, valid }: Attributes) {
    reply.attr(&valid, &convert::file_attr(&attr, attr.ino.get()));
}

pub(super) fn send_data(reply: ReplyData, data: impl Deref<Target = [u8]>) {
    reply.data(&data);
}

pub(super) fn send_empty(reply: ReplyEmpty, (): ()) {
    reply.ok();
}

pub(super) fn send_statfs(reply: ReplyStatfs, statfs: StatfsReply) {
    let StatfsReply { blocks_total, blocks_free, blocks_available, inodes_total, inodes_free, .. } = statfs;
    let StatfsReply { block_size_bytes: block, name_max_bytes: name, .. } = statfs;
    reply.statfs(blocks_total, blocks_free, blocks_available, inodes_total, inodes_free, block, name, block);
}

/// Replies with a value for a buffer of `size` bytes, or with only its length if `size` is 0, as getxattr(2) does.
pub(super) fn send_sized(size: u32) -> impl FnOnce(ReplyXattr, Vec<u8>) {
    move |reply, value| match u32::try_from(value.len()).unwrap_or(u32::MAX) {
        len if size == 0 => reply.size(len),
        len if len <= size => reply.data(&value),
        _ => reply.fail(Errno::RANGE),
    }
}

fn open_flags(opened: Opened) -> FopenFlags {
    let mut flags = FopenFlags::empty();
    flags.set(FopenFlags::FOPEN_KEEP_CACHE, opened.keep_cache);
    flags.set(FopenFlags::FOPEN_DIRECT_IO, opened.direct);
    flags
}
