//! In-memory disks that can record their writes and flushes.
//!
//! A recording disk yields at random within each request, so that requests overlap in all orders. A read that overlaps
//! a write in flight sees any mixture of old and new sectors. Two concurrent writes of one sector are a bug of the
//! filesystem, and fail the test.

use std::sync::Arc;

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture, Operation};
use parking_lot::Mutex;
use test_kit::Rng;

pub(crate) const SECTOR: usize = 512;
const CHUNK: usize = 4096;
/// The content of unwritten and discarded bytes. It is not zero, and is neither valid metadata nor file content.
pub(crate) const FILL: u8 = 0xdb;

/// The content of a disk. A clone costs one pointer for each 4 KiB, and shares what neither side has changed.
#[derive(Clone)]
pub(crate) struct Image {
    chunks: Vec<Option<Arc<[u8; CHUNK]>>>,
}

impl Image {
    /// An image that has never been written.
    pub(crate) fn new(size_bytes: u64) -> Self {
        Self { chunks: vec![None; size_bytes as usize / CHUNK] }
    }

    pub(crate) fn size_bytes(&self) -> u64 {
        (self.chunks.len() * CHUNK) as u64
    }

    pub(crate) fn read(&self, offset: u64, buf: &mut [u8]) {
        let mut at = offset as usize;
        let mut rest = buf;
        while !rest.is_empty() {
            let within = at % CHUNK;
            let (part, later) = rest.split_at_mut((CHUNK - within).min(rest.len()));
            match &self.chunks[at / CHUNK] {
                Some(chunk) => part.copy_from_slice(&chunk[within..within + part.len()]),
                None => part.fill(FILL),
            }
            at += part.len();
            rest = later;
        }
    }

    pub(crate) fn write(&mut self, offset: u64, data: &[u8]) {
        let mut at = offset as usize;
        let mut rest = data;
        while !rest.is_empty() {
            let within = at % CHUNK;
            let (part, later) = rest.split_at((CHUNK - within).min(rest.len()));
            let chunk = &mut self.chunks[at / CHUNK];
            if chunk.is_some() || part.iter().any(|byte| *byte != FILL) {
                let chunk = chunk.get_or_insert_with(|| Arc::new([FILL; CHUNK]));
                Arc::make_mut(chunk)[within..within + part.len()].copy_from_slice(part);
            }
            at += part.len();
            rest = later;
        }
    }

    /// Resets a range to `FILL`.
    fn discard(&mut self, offset: u64, len: usize) {
        let (mut at, end) = (offset as usize, offset as usize + len);
        while at < end {
            let next = ((at / CHUNK + 1) * CHUNK).min(end);
            let chunk = &mut self.chunks[at / CHUNK];
            if next - at == CHUNK {
                *chunk = None;
            } else if let Some(chunk) = chunk {
                Arc::make_mut(chunk)[at % CHUNK..at % CHUNK + next - at].fill(FILL);
            }
            at = next;
        }
    }

    pub(crate) fn save(&self, path: &std::path::Path) {
        let mut bytes = vec![0; self.size_bytes() as usize];
        self.read(0, &mut bytes);
        std::fs::write(path, bytes).unwrap();
    }
}

/// A recorded write request. A discard counts as a write of `FILL`.
#[derive(Clone)]
pub(crate) struct Write {
    pub(crate) offset: u64,
    pub(crate) len: usize,
    /// `None` for a discard.
    data: Option<IoBuf>,
    pub(crate) durable: bool,
}

impl Write {
    pub(crate) const fn is_discard(&self) -> bool {
        self.data.is_none()
    }

    /// The bytes that this request writes to `sector` of the disk.
    pub(crate) fn sector(&self, sector: u64) -> &[u8] {
        let start = (sector * SECTOR as u64 - self.offset) as usize;
        self.data.as_ref().map_or(&[FILL; SECTOR], |data| &data[start..start + SECTOR])
    }
}

/// An event at a disk, with the number of the write or flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Event {
    Issued(usize),
    Done(usize),
    FlushBegun(usize),
    FlushDone(usize),
}

/// All writes and events of a disk, in order.
#[derive(Default)]
pub(crate) struct Log {
    pub(crate) writes: Vec<Write>,
    pub(crate) events: Vec<Event>,
    flushes: usize,
}

struct State {
    image: Image,
    log: Log,
    in_flight: Vec<(u64, u64)>,
    rng: Rng,
    /// The percentage of slow requests, and the most yields that one takes. Many other requests can complete meanwhile.
    slow: (u64, u64),
}

/// A block device on an `Image`. Clones share the same disk.
#[derive(Clone)]
pub(crate) struct Disk {
    state: Arc<Mutex<State>>,
    size_bytes: u64,
    /// Writes and flushes are logged, and yield so that they overlap.
    recording: bool,
    /// Reads yield too.
    slow_reads: bool,
}

impl Disk {
    /// A disk whose requests are logged, and overlap.
    pub(crate) fn recording(image: Image, rng: Rng) -> Self {
        Self::with(image, rng, true)
    }

    /// Like `recording`, but reads complete at once: a mount issues many concurrent reads, whose order does not matter.
    pub(crate) fn recording_writes(image: Image, rng: Rng) -> Self {
        Self { slow_reads: false, ..Self::with(image, rng, true) }
    }

    /// A disk that completes each request at once and records nothing.
    pub(crate) fn plain(image: Image) -> Self {
        Self::with(image, Rng::new(0), false)
    }

    fn with(image: Image, mut rng: Rng, recording: bool) -> Self {
        let slow = *rng.pick(&[(4, 600), (4, 600), (15, 4000)]);
        let size_bytes = image.size_bytes();
        let state = State { image, log: Log::default(), in_flight: Vec::new(), rng, slow };
        Self { state: Arc::new(Mutex::new(state)), size_bytes, recording, slow_reads: recording }
    }

    /// The number of events so far.
    pub(crate) fn position(&self) -> usize {
        self.state.lock().log.events.len()
    }

    pub(crate) fn take_log(&self) -> Log {
        std::mem::take(&mut self.state.lock().log)
    }

    pub(crate) fn image(&self) -> Image {
        self.state.lock().image.clone()
    }

    /// Logs a write as issued, and returns its number. `early` applies the part that reads can see while it is in
    /// flight.
    fn begin(&self, write: Write, early: impl FnOnce(&mut Image, &mut Rng)) -> usize {
        let mut state = self.state.lock();
        let State { image, log, in_flight, rng, .. } = &mut *state;
        let range = (write.offset, write.offset + write.len as u64);
        let overlaps = in_flight.iter().any(|(start, end)| *start < range.1 && range.0 < *end);
        assert!(!overlaps, "two writes of bytes {range:?} at once: {in_flight:?}");
        in_flight.push(range);
        early(image, rng);
        let number = log.writes.len();
        log.writes.push(write);
        log.events.push(Event::Issued(number));
        number
    }

    fn end(&self, number: usize, put: impl FnOnce(&mut Image)) {
        let mut state = self.state.lock();
        let State { image, log, in_flight, .. } = &mut *state;
        // The log may have been taken meanwhile.
        let Some(write) = log.writes.get(number) else { return };
        let range = (write.offset, write.offset + write.len as u64);
        put(image);
        in_flight.retain(|other| *other != range);
        log.events.push(Event::Done(number));
    }

    /// Yields a random number of times, so that other tasks run.
    async fn wait(&self) {
        if !self.recording {
            return;
        }
        let turns = {
            let State { rng, slow, .. } = &mut *self.state.lock();
            match rng.below(100) {
                roll if roll < slow.0 => rng.below(slow.1),
                0..35 => rng.below(12),
                _ => 0,
            }
        };
        for _ in 0..turns {
            tokio::task::yield_now().await;
        }
    }
}

impl BlockDevice for Disk {
    fn geometry(&self) -> Geometry {
        Geometry {
            size_bytes: self.size_bytes,
            logical_sector_bytes: SECTOR as u32,
            physical_sector_bytes: SECTOR as u32,
            read_only: false,
            discards: true,
        }
    }

    fn read(&self, offset_bytes: u64, mut buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            self.geometry().check(Operation::Read, offset_bytes, buf.len() as u64)?;
            if self.slow_reads {
                self.wait().await;
            }
            self.state.lock().image.read(offset_bytes, &mut buf);
            if self.slow_reads {
                self.wait().await;
            }
            Ok(buf)
        })
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            self.geometry().check(Operation::Write, offset_bytes, data.len() as u64)?;
            if !self.recording {
                self.state.lock().image.write(offset_bytes, &data);
                return Ok(data);
            }
            let len = data.len();
            let write = Write {
                offset: offset_bytes,
                len,
                data: Some(data.clone()),
                durable: durability == Durability::Durable,
            };
            let number = self.begin(write, |image, rng| {
                for (sector, piece) in data.chunks(SECTOR).enumerate() {
                    if rng.chance(50) {
                        image.write(offset_bytes + (sector * SECTOR) as u64, piece);
                    }
                }
            });
            self.wait().await;
            self.end(number, |image| image.write(offset_bytes, &data));
            Ok(data)
        })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async move {
            if !self.recording {
                return Ok(());
            }
            let number = {
                let log = &mut self.state.lock().log;
                log.flushes += 1;
                log.events.push(Event::FlushBegun(log.flushes));
                log.flushes
            };
            self.wait().await;
            self.state.lock().log.events.push(Event::FlushDone(number));
            Ok(())
        })
    }

    /// The old content is lost as soon as the discard is issued.
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.geometry().check(Operation::Discard, offset_bytes, len_bytes)?;
            let len = len_bytes as usize;
            if !self.recording {
                self.state.lock().image.discard(offset_bytes, len);
                return Ok(());
            }
            let write = Write { offset: offset_bytes, len, data: None, durable: false };
            let number = self.begin(write, |image, _| image.discard(offset_bytes, len));
            // Discards are slow on many disks.
            for _ in 0..5 {
                self.wait().await;
            }
            self.end(number, |_| ());
            Ok(())
        })
    }
}
