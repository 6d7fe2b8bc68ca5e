//! Finds the buffer of a thread's read or write call through /proc.
//!
//! This runs in the [proxy](crate::proxy) process, because reading the thread's memory can cause a page fault that
//! waits for a request to the daemon.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{AtFlags, CWD, StatxFlags};
use serde::{Deserialize, Serialize};
use support::proc;
use zerocopy::FromBytes;

use super::syscall::{Abi, IoForm, SyscallKind};
use super::thread::system_call;

/// `UIO_MAXIOV`.
const VECTORS_MAX: u64 = 1024;
const IOCB_CMD_PWRITE: u16 = 1;
const IOCB_CMD_PWRITEV: u16 = 8;

/// The start of the kernel's `struct iocb`.
#[derive(FromBytes)]
#[repr(C)]
struct Iocb {
    _identity: [u64; 2],
    opcode: u16,
    _priority: u16,
    fd: u32,
    buffer: u64,
    len: u64,
    offset: u64,
}

/// A READ or WRITE request of `thread` for `len` bytes at `offset` of the file `ino`. `fs` is the device number of the
/// mount.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct DataRequest {
    pub fs: (u32, u32),
    pub thread: u32,
    pub ino: u64,
    pub offset: u64,
    pub len: u64,
}

/// A part of a READ's data whose buffer is a shared mapping of a file on this mount.
#[derive(Debug, Serialize, Deserialize)]
pub struct Destination {
    /// The mapped file.
    pub ino: u64,
    /// The position in that file.
    pub offset: u64,
    /// The byte range within the READ's data.
    pub part: Range<u64>,
}

/// A shared, writable mapping.
#[derive(Debug, PartialEq, Eq)]
struct SharedMapping {
    addresses: Range<u64>,
    ino: u64,
    offset: u64,
}

/// Returns the parts of a transfer of `len` bytes that lie in `mappings`. The transfer starts `skip` bytes into
/// `buffers`.
fn intersect(buffers: &[Range<u64>], mut skip: u64, len: u64, mappings: &[SharedMapping]) -> Vec<Destination> {
    let mut parts = Vec::new();
    let mut done = 0;
    for buffer in buffers {
        let start = buffer.start.saturating_add(skip).min(buffer.end);
        let end = start.saturating_add(len - done).min(buffer.end);
        skip -= start - buffer.start;
        for SharedMapping { addresses, ino, offset } in mappings {
            let from = start.max(addresses.start);
            let to = end.min(addresses.end);
            if from < to {
                let offset = offset.saturating_add(from - addresses.start);
                let first = done + (from - start);
                parts.push(Destination { ino: *ino, offset, part: first..first + (to - from) });
            }
        }
        done += end - start;
    }
    parts
}

impl DataRequest {
    /// Returns the parts of this READ that go to shared, writable mappings of this mount.
    ///
    /// # Errors
    /// The thread has such mappings, of these files, but the read is asynchronous and its buffer unknown.
    pub fn destinations(self) -> Result<Vec<Destination>, Vec<u64>> {
        let found = proc::Mapping::all(self.thread, self.fs).into_iter().filter(|it| it.can_store);
        let mappings =
            Vec::from_iter(found.map(|it| SharedMapping { addresses: it.addresses, ino: it.ino, offset: it.offset }));
        // A splice reads into the kernel's own pages.
        let splices = || system_call(self.thread)?.user_number().filter(|it| it.is_in_any_abi(SyscallKind::Splice));
        if mappings.is_empty() {
            return Ok(Vec::new());
        }
        let parts = self.current_buffers(SyscallKind::Read).and_then(|(buffers, position)| {
            Some(intersect(&buffers, self.offset.checked_sub(position)?, self.len, &mappings))
        });
        parts.or_else(|| splices().map(|_| Vec::new())).ok_or_else(|| mappings.iter().map(|it| it.ino).collect())
    }

    /// Copies the data of this WRITE from the buffer of the thread's write call.
    pub fn source(self) -> Option<Vec<u8>> {
        let (buffers, position) = self.current_buffers(SyscallKind::Write).or_else(|| self.submitted_buffers())?;
        let memory = SharedMapping { addresses: 0..u64::MAX, ino: 0, offset: 0 };
        let parts = intersect(&buffers, self.offset.checked_sub(position)?, self.len, &[memory]);
        let parts: Option<Vec<_>> =
            parts.iter().map(|it| self.read_memory(it.offset, it.part.end - it.part.start)).collect();
        Some(parts?.concat())
    }

    fn read_memory(&self, address: u64, len: u64) -> Option<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(len).ok()?];
        File::open(proc::path(self.thread, "mem")).ok()?.read_exact_at(&mut bytes, address).ok()?;
        Some(bytes)
    }

    /// Returns the buffers of the thread's current call, and the file position at which that call began. `None` unless
    /// it is a call of this `direction` on this file.
    fn current_buffers(&self, direction: fn(IoForm) -> SyscallKind) -> Option<(Vec<Range<u64>>, u64)> {
        let syscall = system_call(self.thread)?;
        let number = syscall.number?;
        let [fd, address, count, position] = *syscall.registers.first_chunk()?;
        let fd = fd & u64::from(u32::MAX);
        let form_in = |abi| IoForm::ALL.into_iter().find(|form| number.is(direction(*form), abi));
        let (form, position, word_bytes) = match form_in(Abi::Compat) {
            Some(form) => (form, *syscall.registers.get(4)? << 32 | position, 4),
            None => (form_in(Abi::Native)?, position, 8),
        };
        let (is_vector, has_position) = match form {
            IoForm::Plain => (false, false),
            IoForm::Positioned => (false, true),
            IoForm::Vectored => (true, false),
            IoForm::VectoredPositioned => (true, position != u64::MAX),
        };
        if !self.is_this_file(fd) {
            return None;
        }
        let info = || proc::text(self.thread, &format!("fdinfo/{fd}")).ok();
        let file_position = || info()?.strip_prefix("pos:")?.lines().next()?.trim().parse().ok();
        let buffers = if is_vector { self.vectors(address, count, word_bytes)? } else { vec![span(address, count)] };
        Some((buffers, if has_position { position } else { file_position()? }))
    }

    /// As `current_buffers`, for a write through the page cache, which io_submit(2) executes before it returns. `None`
    /// also if several of the call's requests cover this WRITE.
    fn submitted_buffers(&self) -> Option<(Vec<Range<u64>>, u64)> {
        let syscall = system_call(self.thread)?;
        let [_, count, list] = *syscall.registers.first_chunk()?;
        if !syscall.user_number()?.is(SyscallKind::IoSubmit, Abi::Native) || count > VECTORS_MAX {
            return None;
        }
        let mut found = Vec::new();
        for address in self.read_memory(list, count * 8)?.as_chunks().0 {
            let Iocb { opcode, fd, buffer, len, offset, .. } =
                Iocb::read_from_bytes(&self.read_memory(u64::from_ne_bytes(*address), size_of::<Iocb>() as u64)?)
                    .ok()?;
            let buffers = match opcode {
                IOCB_CMD_PWRITE => vec![span(buffer, len)],
                IOCB_CMD_PWRITEV => self.vectors(buffer, len, 8)?,
                _ => continue,
            };
            let end = buffers.iter().fold(offset, |end, buffer| end.saturating_add(buffer.end - buffer.start));
            if (offset..end).contains(&self.offset) && self.is_this_file(fd.into()) {
                found.push((buffers, offset));
            }
        }
        if found.len() == 1 { found.pop() } else { None }
    }

    fn is_this_file(&self, fd: u64) -> bool {
        let link = proc::path(self.thread, &format!("fd/{fd}"));
        rustix::fs::statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO)
            .is_ok_and(|file| ((file.stx_dev_major, file.stx_dev_minor), file.stx_ino) == (self.fs, self.ino))
    }

    /// Reads an array of `struct iovec`.
    fn vectors(&self, address: u64, count: u64, word_bytes: u64) -> Option<Vec<Range<u64>>> {
        let bytes = self.read_memory(address, count.min(VECTORS_MAX) * 2 * word_bytes)?;
        let words: Vec<u64> = match word_bytes {
            4 => bytes.as_chunks().0.iter().map(|word| u32::from_ne_bytes(*word).into()).collect(),
            _ => bytes.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word)).collect(),
        };
        Some(words.as_chunks().0.iter().map(|[start, len]| span(*start, *len)).collect())
    }
}

const fn span(start: u64, len: u64) -> Range<u64> {
    start..start.saturating_add(len)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn each_byte_goes_to_the_offset_that_its_address_maps(
            buffers in prop::collection::vec((0_u64..60, 0_u64..20), 0..5),
            (skip, len) in (0_u64..30, 0_u64..60),
        ) {
            let buffers: Vec<_> = buffers.into_iter().map(|(start, len)| span(start, len)).collect();
            let mappings = [SharedMapping { addresses: 10..30, ino: 1, offset: 100 }, SharedMapping { addresses: 30..45, ino: 2, offset: 0 }];
            let file_position = |address| {
                let mapping = mappings.iter().find(|mapping| mapping.addresses.contains(&address))?;
                Some((mapping.ino, mapping.offset + address - mapping.addresses.start))
            };
            let addresses = buffers.iter().cloned().flatten().skip(skip.try_into().unwrap());
            let expected: Vec<_> = (0..len).zip(addresses).filter_map(|(index, address)| Some((index, file_position(address)?))).collect();
            let bytes = |it: Destination| it.part.zip((it.offset..).map(move |offset| (it.ino, offset)));
            let found: Vec<_> = intersect(&buffers, skip, len, &mappings).into_iter().flat_map(bytes).collect();
            prop_assert_eq!(found, expected);
        }
    }
}
