//! A disk in memory that is cheap to copy.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use block::device::{BlockDevice, Durability, Geometry, IoBuf, IoFuture, Operation};
use parking_lot::Mutex;

const CHUNK: usize = 4096;

/// A disk in memory. A fork costs one pointer for each 4 KiB, and shares what neither side has written since.
pub struct ForkDisk {
    geometry: Geometry,
    chunks: Mutex<Vec<Option<Arc<[u8]>>>>,
    reads: AtomicU64,
}

impl ForkDisk {
    /// A disk of zeroes.
    pub fn new(size_bytes: u64) -> Self {
        let geometry = Geometry {
            size_bytes,
            logical_sector_bytes: 512,
            physical_sector_bytes: 512,
            read_only: false,
            discards: true,
        };
        Self { geometry, chunks: Mutex::new(vec![None; size_bytes as usize / CHUNK]), reads: AtomicU64::new(0) }
    }

    /// A disk with this content.
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let disk = Self::new(bytes.len() as u64);
        for (chunk, content) in disk.chunks.lock().iter_mut().zip(bytes.chunks(CHUNK)) {
            *chunk = (*content != [0; CHUNK][..content.len()]).then(|| content.into());
        }
        disk
    }

    /// An independent copy.
    pub fn fork(&self) -> Self {
        Self { geometry: self.geometry, chunks: Mutex::new(self.chunks.lock().clone()), reads: AtomicU64::new(0) }
    }

    /// A fork on a larger device.
    pub fn enlarged(&self, size_bytes: u64) -> Self {
        let mut fork = self.fork();
        fork.geometry.size_bytes = size_bytes;
        fork.chunks.lock().resize(size_bytes as usize / CHUNK, None);
        fork
    }

    /// A read-only fork.
    pub fn write_protected(&self) -> Self {
        let mut fork = self.fork();
        fork.geometry.read_only = true;
        fork
    }

    /// The capacity.
    pub fn size_bytes(&self) -> u64 {
        self.geometry.size_bytes
    }

    /// The number of read requests so far.
    pub fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Reads at any offset, without counting a request.
    pub fn peek(&self, offset: u64, buf: &mut [u8]) {
        let chunks = self.chunks.lock();
        let mut at = offset as usize;
        let mut rest = buf;
        while !rest.is_empty() {
            let within = at % CHUNK;
            let (part, later) = rest.split_at_mut((CHUNK - within).min(rest.len()));
            match &chunks[at / CHUNK] {
                Some(chunk) => part.copy_from_slice(&chunk[within..within + part.len()]),
                None => part.fill(0),
            }
            at += part.len();
            rest = later;
        }
    }

    /// Writes at any offset.
    pub fn poke(&self, offset: u64, data: &[u8]) {
        let mut chunks = self.chunks.lock();
        let mut at = offset as usize;
        let mut rest = data;
        while !rest.is_empty() {
            let within = at % CHUNK;
            let (part, later) = rest.split_at((CHUNK - within).min(rest.len()));
            let chunk = chunks[at / CHUNK].get_or_insert_with(|| Arc::from([0; CHUNK].as_slice()));
            Arc::make_mut(chunk)[within..within + part.len()].copy_from_slice(part);
            at += part.len();
            rest = later;
        }
    }

    /// The content of block `addr`, for blocks of `size` bytes.
    pub fn block(&self, addr: u64, size: impl Into<usize>) -> Vec<u8> {
        let mut block = vec![0; size.into()];
        self.peek(addr * block.len() as u64, &mut block);
        block
    }

    /// The capacity in blocks of `size` bytes.
    pub fn blocks(&self, size: impl Into<usize>) -> u64 {
        self.size_bytes() / size.into() as u64
    }

    /// The chunks that differ from `other`, of which this is a fork: the offset, and the content in `other`.
    pub fn differing(&self, other: &Self) -> Vec<(u64, Vec<u8>)> {
        let (own, others) = (self.chunks.lock(), other.chunks.lock());
        let address = |chunk: &Option<Arc<[u8]>>| chunk.as_ref().map(|chunk| chunk.as_ptr());
        let pairs = own.iter().zip(others.iter()).enumerate().filter(|(_, (a, b))| address(a) != address(b));
        pairs
            .map(|(index, (_, b))| ((index * CHUNK) as u64, b.as_ref().map_or(vec![0; CHUNK], |b| b.to_vec())))
            .collect()
    }

    /// Writes the disk into a sparse file.
    pub fn save(&self, path: &Path) {
        use std::os::unix::fs::FileExt;
        let file = std::fs::File::create(path).unwrap();
        file.set_len(self.size_bytes()).unwrap();
        for (index, chunk) in self.chunks.lock().iter().enumerate() {
            if let Some(chunk) = chunk {
                file.write_all_at(chunk, (index * CHUNK) as u64).unwrap();
            }
        }
    }
}

impl BlockDevice for ForkDisk {
    fn geometry(&self) -> Geometry {
        self.geometry
    }

    fn read(&self, offset_bytes: u64, mut buf: IoBuf) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            self.geometry.check(Operation::Read, offset_bytes, buf.len() as u64)?;
            self.reads.fetch_add(1, Ordering::Relaxed);
            self.peek(offset_bytes, &mut buf);
            Ok(buf)
        })
    }

    fn write(&self, offset_bytes: u64, data: IoBuf, _durability: Durability) -> IoFuture<'_, IoBuf> {
        Box::pin(async move {
            self.geometry.check(Operation::Write, offset_bytes, data.len() as u64)?;
            self.poke(offset_bytes, &data);
            Ok(data)
        })
    }

    fn flush(&self) -> IoFuture<'_, ()> {
        Box::pin(async { Ok(()) })
    }

    /// Fills the range with garbage, because its content is undefined after a discard.
    fn discard(&self, offset_bytes: u64, len_bytes: u64) -> IoFuture<'_, ()> {
        Box::pin(async move {
            self.geometry.check(Operation::Discard, offset_bytes, len_bytes)?;
            let garbage: Arc<[u8]> = Arc::from([0xDB; CHUNK].as_slice());
            let mut at = offset_bytes;
            while at < offset_bytes + len_bytes {
                let len = (CHUNK as u64 - at % CHUNK as u64).min(offset_bytes + len_bytes - at) as usize;
                if len == CHUNK {
                    self.chunks.lock()[at as usize / CHUNK] = Some(Arc::clone(&garbage));
                } else {
                    self.poke(at, &garbage[..len]);
                }
                at += len as u64;
            }
            Ok(())
        })
    }
}
