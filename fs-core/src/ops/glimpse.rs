//! Implements glimpses: gets the attributes of an inode from the peer that is changing it, without taking its glock.
//!
//! ```text
//! request:  this node lacks the inode glock ── glimpse ──▶ the exclusive holder
//! reply:    the attributes between two changes ◀── reply ── once after each change
//! ```
//! Invariants
//! * A reply was true at some time after the request. It says nothing about later, so it must not be cached.
//! * A node glimpses only at inodes that it already uses. It then holds [`Name::iopen`], so the inode is not freed and
//!   its block is not reused meanwhile. The first access takes the glock.
//! * The holder declines if the inode has not changed for a while, or if it has not changed since the last reply and no
//!   further change is expected. A demotion is then cheaper than further glimpses. A file that was locked gets a few
//!   more, because the peer will probably lock it too, and then need the glock exclusively.

use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::dir::Link;
use crate::error::FsError;
use crate::format::dinode::{Dinode, flags};
use crate::glock::service::{Kind, Mode, Name};
use crate::types::{Attr, FileKind, InodeNo, Timestamp};
use crate::volume::Volume;

/// The attributes of an inode, from a glimpse or read under its glock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InodeStat {
    /// Its formal number, which its directory entries have as well.
    pub formal: u64,
    /// The attributes that `stat` returns.
    pub attr: Attr,
}

/// A bit of [`GlimpseReply::mode`]: the inode is neither immutable nor append-only.
const CHANGEABLE: u32 = 1 << 16;
/// The same for an inode without extended attributes.
const LACKS_XATTRS: u32 = 1 << 17;

/// The wire format of a glimpse reply. The version of the lock protocol covers it, so both ends agree on it.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct GlimpseReply {
    formal: U64,
    generation: U64,
    mode: U32,
    nlink: U32,
    uid: U32,
    gid: U32,
    rdev: [U32; 2],
    size_bytes: U64,
    sectors: U64,
    times: [WireTime; 3],
}

#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct WireTime {
    sec: U64,
    nsec: U32,
}

impl From<Timestamp> for WireTime {
    fn from(time: Timestamp) -> Self {
        Self { sec: U64::new(time.sec.cast_unsigned()), nsec: U32::new(time.nsec) }
    }
}

impl WireTime {
    fn read(self) -> Option<Timestamp> {
        let nsec = Some(self.nsec.get()).filter(|nsec| *nsec < 1_000_000_000)?;
        Some(Timestamp { sec: self.sec.get().cast_signed(), nsec })
    }
}

impl GlimpseReply {
    fn new(formal: u64, attr: &Attr) -> Self {
        Self {
            formal: U64::new(formal),
            generation: U64::new(attr.generation),
            mode: U32::new(attr.kind.mode_bits() | attr.permissions),
            nlink: U32::new(attr.nlink),
            uid: U32::new(attr.uid),
            gid: U32::new(attr.gid),
            rdev: [U32::new(attr.rdev.0), U32::new(attr.rdev.1)],
            size_bytes: U64::new(attr.size_bytes),
            sectors: U64::new(attr.sectors),
            times: [attr.atime, attr.mtime, attr.ctime].map(WireTime::from),
        }
    }

    /// Decodes the reply. Returns `None` if it is invalid.
    fn read(&self, ino: InodeNo, block_size_bytes: u32) -> Option<InodeStat> {
        let mode = self.mode.get();
        let [atime, mtime, ctime] = self.times;
        let attr = Attr {
            ino,
            generation: self.generation.get(),
            kind: FileKind::from_mode(mode)?,
            permissions: mode & 0o7777,
            nlink: self.nlink.get(),
            uid: self.uid.get(),
            gid: self.gid.get(),
            rdev: (self.rdev[0].get(), self.rdev[1].get()),
            size_bytes: self.size_bytes.get(),
            sectors: self.sectors.get(),
            block_size_bytes,
            atime: atime.read()?,
            mtime: mtime.read()?,
            ctime: ctime.read()?,
            is_passing: true,
        };
        Some(InodeStat { formal: self.formal.get(), attr })
    }
}

/// Gets the attributes of an inode: under its glock if this node holds that, else by a glimpse, else by taking the
/// glock.
///
/// # Errors
/// `Corrupt` if the block is no longer a dinode; read errors.
pub(crate) async fn getattr(volume: &Volume, ino: InodeNo) -> Result<Attr, FsError> {
    Ok(stat(volume, ino, false).await?.attr)
}

/// As [`getattr`], for a lookup. In an open with `O_CREAT`, the kernel holds the directory's lock meanwhile. A file's
/// glock is therefore left to the next request, so that the glocks of a directory's files move between nodes
/// concurrently.
pub(crate) async fn stat_entry(volume: &Volume, link: Link) -> Result<InodeStat, FsError> {
    // The kernel may have evicted a directory whose operations this node ships. A glimpse needs its iopen glock again.
    let is_served = link.kind == FileKind::Directory && volume.glocks.routes.server(link.ino).is_some();
    if is_served && !volume.glocks.has(Name::inode(link.ino), Mode::Shared) {
        pin(volume, link.ino).await?;
    }
    stat(volume, link.ino, link.kind == FileKind::Regular).await
}

/// Takes the iopen glock of an inode that has a reference.
pub(crate) async fn pin(volume: &Volume, ino: InodeNo) -> Result<(), FsError> {
    volume.refs.mark_iopen(ino);
    volume.glocks.lock(Name::iopen(ino), Mode::Shared).await.map(drop)
}

async fn stat(volume: &Volume, ino: InodeNo, always_glimpses: bool) -> Result<InodeStat, FsError> {
    // A holder that queued behind a demotion would have to request the glock again, and wait for the peer's minimum
    // hold time.
    let name = Name::inode(ino);
    let guard = match volume.glocks.lock_uncommitted_if_granted(name).await? {
        Some(guard) => guard,
        None => match request_with(volume, ino, always_glimpses).await? {
            Some(seen) => return Ok(seen),
            None => volume.glocks.lock(name, Mode::Shared).await?,
        },
    };
    let dinode = volume.dinode(ino).await?;
    if dinode.kind != FileKind::Directory {
        volume.glocks.await_served_commit(&guard, u64::MAX).await?;
    }
    Ok(InodeStat { formal: dinode.formal, attr: volume.attr(&dinode) })
}

/// Sends a glimpse to the peer that may be changing the inode. Returns `None` if the caller must take the glock
/// instead. The caller has a reference to the inode.
///
/// # Errors
/// `Interrupted`; errors of the lock service.
pub async fn request(volume: &Volume, ino: InodeNo) -> Result<Option<InodeStat>, FsError> {
    request_with(volume, ino, false).await
}

async fn request_with(volume: &Volume, ino: InodeNo, always_glimpses: bool) -> Result<Option<InodeStat>, FsError> {
    let message = send(volume, ino, always_glimpses).await?;
    Ok(message.and_then(|message| message.read(ino, volume.block_size().bytes_u32())))
}

/// Whether a glimpse shows that the inode is neither immutable nor append-only. If not, the caller must take the glock.
pub(super) async fn shows_changeable(volume: &Volume, ino: InodeNo) -> Result<bool, FsError> {
    Ok(send(volume, ino, false).await?.is_some_and(|message| message.mode.get() & CHANGEABLE != 0))
}

async fn send(volume: &Volume, ino: InodeNo, always_glimpses: bool) -> Result<Option<GlimpseReply>, FsError> {
    if !volume.glocks.is_shared() || volume.glocks.has(Name::inode(ino), Mode::Shared) {
        return Ok(None);
    }
    // While this is held, no peer can free the inode.
    let Some(_in_use) = volume.glocks.lock_if_granted(Name::iopen(ino), Mode::Shared).await? else { return Ok(None) };
    let glocks = &volume.glocks;
    let name = Name::inode(ino);
    let message = if always_glimpses { glocks.glimpse_anyway(name).await? } else { glocks.glimpse(name).await? };
    Ok(message.and_then(|message| GlimpseReply::read_from_bytes(&message).ok()))
}

/// If the inode has not changed for more than this many seconds, the holder declines a glimpse.
const IDLE_SEC: u64 = 1;

/// Replies to a peer's glimpse. `None` declines it, and the peer then requests the glock.
pub async fn reply(volume: &Volume, name: Name) -> Option<Vec<u8>> {
    let ino = InodeNo::new(name.number).filter(|_| name.kind == Kind::Inode)?;
    let dinode = match volume.glocks.read_during_demotion(name, || volume.blocks(ino).cached_dinode(ino)) {
        Some(dinode) => dinode,
        None => {
            // This holder excludes local changes, so the reply shows no partial change.
            let _unchanged = volume.glocks.lock_for_glimpse(name).await.ok()??;
            volume.dinode(ino).await.ok()?
        }
    };
    let is_idle = volume.env.now().sec.abs_diff(dinode.ctime.sec) > IDLE_SEC;
    if is_idle && !volume.glocks.take_late_glimpse(name) {
        return None;
    }
    let message = encode(volume, &dinode);
    volume.glocks.service.is_lease_valid().then_some(message)
}

/// The attributes of an inode as the reply to a glimpse.
pub(crate) fn encode(volume: &Volume, dinode: &Dinode) -> Vec<u8> {
    let mut message = GlimpseReply::new(dinode.formal, &volume.attr(dinode));
    if dinode.flags & (flags::IMMUTABLE | flags::APPENDONLY) == 0 {
        message.mode |= CHANGEABLE;
    }
    if dinode.eattr.is_none() {
        message.mode |= LACKS_XATTRS;
    }
    message.as_bytes().to_vec()
}

/// As [`encode`], without the bits that need the dinode.
pub(crate) fn encode_attr(formal: u64, attr: &Attr) -> Vec<u8> {
    GlimpseReply::new(formal, attr).as_bytes().to_vec()
}

/// The inverse of [`encode`]. `None` if the message is invalid.
pub(crate) fn decode(message: &[u8], ino: InodeNo, block_size_bytes: u32) -> Option<InodeStat> {
    GlimpseReply::read_from_bytes(message).ok()?.read(ino, block_size_bytes)
}

/// Whether a reply shows an inode that is neither immutable nor append-only.
pub(crate) fn is_changeable(message: &[u8]) -> bool {
    GlimpseReply::read_from_bytes(message).is_ok_and(|reply| reply.mode.get() & CHANGEABLE != 0)
}

/// Whether a reply shows an inode without extended attributes.
pub(crate) fn lacks_xattrs(message: &[u8]) -> bool {
    GlimpseReply::read_from_bytes(message).is_ok_and(|reply| reply.mode.get() & LACKS_XATTRS != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attr() -> Attr {
        let time = |sec, nsec| Timestamp { sec, nsec };
        Attr {
            ino: InodeNo::FIRST,
            generation: u64::MAX,
            kind: FileKind::BlockDevice,
            permissions: 0o7654,
            nlink: 3,
            uid: 4,
            gid: u32::MAX,
            rdev: (8, 17),
            size_bytes: 1 << 50,
            sectors: 9,
            block_size_bytes: 4096,
            atime: time(-1, 999_999_999),
            mtime: time(i64::MAX, 0),
            ctime: time(i64::MIN, 1),
            is_passing: true,
        }
    }

    #[test]
    fn reply_round_trips() {
        let seen = InodeStat { formal: 77, attr: attr() };
        let message = GlimpseReply::new(seen.formal, &seen.attr);
        assert_eq!(message.read(InodeNo::FIRST, 4096), Some(seen));
        // The reply must fit a lock value block.
        assert!(size_of::<GlimpseReply>() <= 96);
    }

    #[test]
    fn invalid_reply_is_rejected() {
        let sane = GlimpseReply::new(77, &attr());
        let no_kind = GlimpseReply { mode: U32::new(0o777), ..sane };
        let no_time = GlimpseReply { times: [WireTime { sec: U64::ZERO, nsec: U32::new(1_000_000_000) }; 3], ..sane };
        for message in [no_kind, no_time] {
            assert_eq!(message.read(InodeNo::FIRST, 4096), None);
        }
        assert!(GlimpseReply::read_from_bytes(&sane.as_bytes()[1..]).is_err());
    }
}
