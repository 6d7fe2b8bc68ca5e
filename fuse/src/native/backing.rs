//! Serves a FUSE filesystem whose root is a regular file of constant content, as the backing file of a loop device.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};
use zerocopy::{FromZeros, IntoBytes};

use super::super::{Errno, FuseProtocol};
use super::abi::flags::open;
use super::abi::opcode::Opcode;
use super::abi::replies::{Attr, AttrOut, InitOut, OpenOut, StatfsOut, WriteOut};
use super::abi::{MAJOR, MINOR_OLDEST};
use super::channel::{Buffer, FuseChannel};
use super::decode::{self, Negotiated};
use super::request::FuseRequest;

/// Creates the filesystem on the new connection `fuse`, and returns a mount of it that is attached to no directory.
pub fn mount(fuse: &OwnedFd) -> io::Result<OwnedFd> {
    let context = rustix::mount::fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let [fd, group] = [fuse.as_raw_fd().to_string(), rustix::process::getgid().as_raw().to_string()];
    for (key, value) in [("fd", &*fd), ("rootmode", "100000"), ("user_id", "0"), ("group_id", &*group)] {
        rustix::mount::fsconfig_set_string(&context, key, value)?;
    }
    // The kernel's threads write the file, with credentials of their own.
    rustix::mount::fsconfig_set_flag(&context, "allow_other")?;
    rustix::mount::fsconfig_create(&context)?;
    Ok(rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?)
}

/// Serves the file until the connection ends. A write discards its data, and succeeds if `on_write` returns true for
/// its offset.
pub fn serve(fuse: OwnedFd, content: &[u8], mut on_write: impl FnMut(u64) -> bool) -> io::Result<()> {
    let channel = FuseChannel::new(fuse);
    let size = u32::try_from(content.len()).map_err(io::Error::other)?;
    let mut buffer = Buffer::new(size);
    let negotiated = Negotiated { setxattr_ext: false, protocol: FuseProtocol::default() };
    while let Some(len) = channel.receive(&mut buffer)? {
        let header = decode::header(buffer.head(), len).map_err(io::Error::other)?;
        // The kernel refuses a reply only if it no longer waits for it.
        let reply = |body: &[u8]| _ = channel.send(header.unique, 0, &[body]);
        let fail = |errno: Errno| _ = channel.send(header.unique, -errno.0, &[]);
        let data_len = if header.opcode == Opcode::WRITE { buffer.data_len() } else { 0 };
        match decode::request(&header, buffer.body_of_write(), data_len, negotiated) {
            _ if header.opcode.has_no_reply() || header.opcode == Opcode::INTERRUPT => {}
            _ if header.opcode == Opcode::INIT => reply(
                InitOut { major: MAJOR, minor: MINOR_OLDEST, max_write: size, ..InitOut::new_zeroed() }.as_bytes(),
            ),
            Ok(FuseRequest::Getattr { .. }) => {
                let attr =
                    Attr { ino: 1, size: size.into(), mode: libc::S_IFREG | 0o600, nlink: 1, ..Attr::new_zeroed() };
                reply(AttrOut { attr, ..AttrOut::new_zeroed() }.as_bytes());
            }
            Ok(FuseRequest::Open { .. }) => {
                reply(OpenOut { fh: 0, open_flags: open::DIRECT_IO, backing_id: 0 }.as_bytes())
            }
            Ok(FuseRequest::Statfs) => reply(StatfsOut { bsize: size, ..StatfsOut::new_zeroed() }.as_bytes()),
            Ok(FuseRequest::Read { offset_bytes, len_bytes, .. }) => {
                let rest =
                    usize::try_from(offset_bytes).ok().and_then(|start| content.get(start..)).unwrap_or_default();
                reply(rest.get(..len_bytes as usize).unwrap_or(rest));
            }
            Ok(FuseRequest::Write(write)) if on_write(write.offset_bytes) => {
                reply(WriteOut { size: write.len_bytes, padding: 0 }.as_bytes())
            }
            Ok(FuseRequest::Write(_)) => fail(Errno::IO),
            _ => fail(Errno::NOSYS),
        }
    }
    Ok(())
}
