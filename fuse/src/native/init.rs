//! Performs the INIT handshake, which negotiates the protocol version and the capabilities.

use std::io;

use support::features;
use support::proc;
use zerocopy::{FromBytes, IntoBytes};

use super::super::{Errno, FuseProtocol, Service, TransportOptions};
use super::abi::flags::init;
use super::abi::opcode::Opcode;
use super::abi::replies::InitOut;
use super::abi::requests::{InitExtIn, InitIn};
use super::abi::{MAJOR, MINOR, MINOR_OLDEST};
use super::channel::{Buffer, FuseChannel};
use super::decode::{self, Negotiated};

/// The capabilities that are requested if the kernel offers them. docs/internals/filesystem.md gives the reasons.
const WANTED: u64 = init::ASYNC_READ
    | init::REQUEST_TIMEOUT
    | init::ASYNC_DIO
    | init::EXPORT_SUPPORT
    | init::BIG_WRITES
    | init::PARALLEL_DIROPS
    | init::DO_READDIRPLUS
    | init::READDIRPLUS_AUTO
    | init::CACHE_SYMLINKS
    | init::MAX_PAGES
    | init::EXPLICIT_INVAL_DATA
    | init::HANDLE_KILLPRIV_V2
    | init::HAS_SYNCFS
    | init::EXT;

/// The additional capabilities for ACLs. The first two belong together: if the kernel applied the umask, a directory's
/// default ACL would be inherited incorrectly. With the third, the kernel reports whether to clear the setgid bit.
const ACLS: u64 = init::POSIX_ACL | init::DONT_MASK | init::SETXATTR_EXT;

/// Only for single-node mode. The kernel would keep symlinks without a timeout. After a peer's append it would also
/// keep the zeroes with which it has filled the last page.
const SINGLE_NODE_ONLY: u64 = init::CACHE_SYMLINKS | init::EXPLICIT_INVAL_DATA;

/// From this version on (Linux 6.16), a mapped page stays under writeback until its WRITE has a reply. Older kernels
/// send a copy, so an invalidation can return before the WRITE arrives: see [`super::late_writes`].
const MINOR_WAITS_FOR_PAGES: u32 = 44;
/// The wanted capabilities that are younger than the oldest version, each with the version that has introduced it.
/// `REQUEST_TIMEOUT` is not among them, because it only overrides a setting of the real kernel.
const INTRODUCED: [(u32, u64); 5] = [
    (33, init::HANDLE_KILLPRIV_V2 | init::SETXATTR_EXT),
    (36, init::EXT),
    (39, init::DIRECT_IO_ALLOW_MMAP),
    (41, init::ALLOW_IDMAP),
    (47, init::HAS_SYNCFS),
];

/// For [`Service::caches_shared`].
const CACHES: u64 = init::AUTO_INVAL_DATA | init::CACHE_SYMLINKS;

/// The additional capabilities for [`Service::has_locks`].
const LOCKS: u64 = init::POSIX_LOCKS | init::FLOCK_LOCKS;

const PAGE_MIN_BYTES: u32 = 4096;
/// `IOV_MAX`.
const SEGMENTS_MAX: u32 = 1024;

/// The limit on INIT requests. A kernel with a newer major version repeats INIT with the daemon's version.
const ATTEMPTS_MAX: u32 = 3;

/// The arguments of the kernel's INIT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Offer {
    major: u32,
    minor: u32,
    max_readahead: u32,
    flags: u64,
}

impl Offer {
    /// The offer of a kernel whose minor version is at most `minor_max`.
    fn limited_to(self, minor_max: u32) -> Self {
        let withheld = INTRODUCED.iter().filter(|(minor, _)| *minor > minor_max);
        let flags = withheld.fold(self.flags, |flags, (_, capabilities)| flags & !capabilities);
        Self { minor: self.minor.min(minor_max), flags, ..self }
    }
}

/// The daemon's decision about an INIT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InitResponse {
    /// The version and the capabilities are settled.
    Agreed { reply: InitOut, flags: u64 },
    /// The kernel has a newer major version, and is to repeat INIT with the daemon's.
    Retry(InitOut),
    /// There is no common version.
    TooOld,
}

/// The capabilities that depend on the service.
pub(super) fn optional(service: &impl Service) -> u64 {
    let flags = |is_wanted, flags| if is_wanted { flags } else { 0 };
    flags(service.has_locks(), LOCKS)
        | flags(service.allows_idmap(), init::ALLOW_IDMAP)
        | flags(service.caches_shared(), CACHES)
        | flags(service.wants_direct_mappings(), init::DIRECT_IO_ALLOW_MMAP)
}

/// Performs the INIT handshake.
///
/// # Errors
/// Those of reading and writing; `Unsupported` if the kernel is too old; `InvalidData` if it sends no valid INIT;
/// `InvalidInput` if the environment has an invalid limit on the version.
pub(super) fn negotiate(
    channel: &FuseChannel,
    buffer: &mut Buffer,
    options: &TransportOptions,
    optional: u64,
) -> io::Result<Negotiated> {
    let unexpected = |message| io::Error::new(io::ErrorKind::InvalidData, message);
    let minor_max = features::fuse_minor_max()?;
    for _ in 0..ATTEMPTS_MAX {
        let Some(len) = channel.receive(buffer)? else {
            return Err(io::Error::new(io::ErrorKind::NotConnected, "unmounted before the FUSE handshake"));
        };
        let header = decode::header(buffer.head(), len).map_err(io::Error::other)?;
        if header.opcode != Opcode::INIT {
            channel.send(header.unique, -Errno::IO.0, &[])?;
            return Err(unexpected("the kernel's first request is not FUSE_INIT"));
        }
        let Some(offer) = offer(buffer.body()).map(|offer| offer.limited_to(minor_max)) else {
            channel.send(header.unique, -Errno::IO.0, &[])?;
            return Err(unexpected("the kernel's FUSE_INIT request is truncated"));
        };
        match respond(&offer, options, optional) {
            InitResponse::Retry(reply) => channel.send(header.unique, 0, &[reply.as_bytes()])?,
            InitResponse::TooOld => {
                channel.send(header.unique, -Errno::PROTO.0, &[])?;
                let Offer { major, minor, .. } = offer;
                let text = format!(
                    "this kernel supports FUSE {major}.{minor}, but lunfs requires {MAJOR}.{MINOR_OLDEST} (Linux \
                     5.4) or later"
                );
                return Err(io::Error::new(io::ErrorKind::Unsupported, text));
            }
            InitResponse::Agreed { reply, flags } => {
                channel.send(header.unique, 0, &[reply.as_bytes()])?;
                tracing::debug!(
                    version = format!("{MAJOR}.{}", reply.minor),
                    missing = ?init::names(wanted(options, optional, offer.minor) & !offer.flags),
                    "connected to the kernel"
                );
                return Ok(Negotiated {
                    setxattr_ext: flags & init::SETXATTR_EXT != 0,
                    protocol: FuseProtocol {
                        minor: offer.minor,
                        maps_direct_opens: flags & init::DIRECT_IO_ALLOW_MMAP != 0,
                        orders_writeback: true,
                    },
                });
            }
        }
    }
    Err(unexpected("FUSE version negotiation with the kernel failed"))
}

/// A kernel that writes back copies of pages counts them in /proc/vmstat, whatever its version of FUSE.
pub(super) fn waits_for_pages(minor: u32) -> bool {
    minor >= MINOR_WAITS_FOR_PAGES && features::counts_writeback_copies() == Some(false)
}

fn wanted(options: &TransportOptions, optional: u64, minor: u32) -> u64 {
    let always = if options.shared { WANTED & !SINGLE_NODE_ONLY } else { WANTED };
    let may_map = !options.shared || features::maps_direct_opens(minor);
    let optional = if may_map { optional } else { optional & !init::DIRECT_IO_ALLOW_MMAP };
    always | if options.acl { ACLS } else { 0 } | optional
}

/// Decodes the arguments of INIT. An older kernel omits the extended ones.
fn offer(body: &[u8]) -> Option<Offer> {
    let (raw, rest) = InitIn::read_from_prefix(body).ok()?;
    let mut flags = u64::from(raw.flags);
    if flags & init::EXT != 0
        && let Ok((more, _)) = InitExtIn::read_from_prefix(rest)
    {
        flags |= u64::from(more.flags2) << 32;
    }
    Some(Offer { major: raw.major, minor: raw.minor, max_readahead: raw.max_readahead, flags })
}

fn respond(offer: &Offer, options: &TransportOptions, optional: u64) -> InitResponse {
    if offer.major > MAJOR {
        return InitResponse::Retry(init_out(offer, options, MINOR, 0));
    }
    if offer.major < MAJOR || offer.minor < MINOR_OLDEST {
        return InitResponse::TooOld;
    }
    let flags = offer.flags & wanted(options, optional, offer.minor);
    InitResponse::Agreed { reply: init_out(offer, options, offer.minor.min(MINOR), flags), flags }
}

fn has_default_timeout() -> bool {
    proc::system("sys/fs/fuse/default_request_timeout").is_ok_and(|seconds| seconds.trim() != "0")
}

/// The kernel splits a call that takes more pages, and a peer's append can land between the parts. Each segment takes
/// up to two partial pages, whatever their size. The kernel lowers the result to `fs.fuse.max_pages_limit`, or to 256.
fn max_pages(write_max_bytes: u32) -> u16 {
    u16::try_from(write_max_bytes / PAGE_MIN_BYTES + 2 * SEGMENTS_MAX).unwrap_or(u16::MAX)
}

fn init_out(offer: &Offer, options: &TransportOptions, minor: u32, flags: u64) -> InitOut {
    InitOut {
        major: MAJOR,
        minor,
        max_readahead: offer.max_readahead,
        flags: u32::try_from(flags & u64::from(u32::MAX)).unwrap_or(0),
        max_background: options.background_max,
        // The kernel throttles readahead from here on. Three quarters is also its default.
        congestion_threshold: options.background_max / 4 * 3,
        max_write: options.write_max_bytes,
        // Times are kept to the nanosecond.
        time_gran: 1,
        max_pages: max_pages(options.write_max_bytes),
        map_alignment: 0,
        flags2: u32::try_from(flags >> 32).unwrap_or(0),
        max_stack_depth: 0,
        // Overrides fs.fuse.default_request_timeout, at which one waiting flock(2) would abort the mount.
        request_timeout: if has_default_timeout() { u16::MAX } else { 0 },
        unused: [0; 11],
    }
}

#[cfg(test)]
#[path = "init_test.rs"]
mod tests;
