//! Helpers for the tests of this crate.

#![allow(dead_code, reason = "each test uses a part of it")]
#![allow(clippy::unwrap_used, reason = "the tests' configuration does not reach functions beside the tests")]

use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;

use block::claim::{Claim, ClaimError, Sharing};
use block::device::{BlockDevice, Durability, IoBuf};
use test_kit::Rng;

/// Waits for a future on this thread: the devices need no runtime.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut context = Context::from_waker(&waker);
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut context) {
            Poll::Ready(value) => return value,
            Poll::Pending => std::thread::park(),
        }
    }
}

/// A temporary directory, which is removed on drop.
pub(crate) struct Scratch(PathBuf);

impl Scratch {
    /// A directory on a disk.
    pub(crate) fn new() -> Self {
        Self::within(Path::new(env!("CARGO_TARGET_TMPDIR")))
    }

    /// A directory in `parent`.
    pub(crate) fn within(parent: &Path) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("block-{}-{number}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    /// The path of `name` in the directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Creates a sparse file of `size_bytes` in the directory.
    pub(crate) fn image(&self, name: &str, size_bytes: u64) -> PathBuf {
        let path = self.path(name);
        std::fs::File::create(&path).unwrap().set_len(size_bytes).unwrap();
        path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Runs a program, asserts that it succeeds, and returns its standard output.
pub(crate) fn run(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().unwrap();
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{program} {arguments:?}: {out}{err}");
    out.into_owned()
}

/// A loop device over an image. `over` returns `None` if the user cannot set one up on this machine.
pub(crate) struct Loop(String);

impl Loop {
    pub(crate) fn over(image: &Path, options: &[&str]) -> Option<Self> {
        let mut arguments = vec!["--find", "--show"];
        arguments.extend(options);
        arguments.push(image.to_str().unwrap());
        let output = Command::new("losetup").args(arguments).output().ok()?;
        if !output.status.success() {
            eprintln!("no loop device here, nothing tested: {}", String::from_utf8_lossy(&output.stderr));
            return None;
        }
        Some(Self(String::from_utf8(output.stdout).unwrap().trim().to_owned()))
    }

    pub(crate) fn path(&self) -> &Path {
        Path::new(&self.0)
    }
}

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

/// Claims a disk whose previous claims have been dropped. Retries, because another test may be starting a program:
/// until its exec, the child has inherited every descriptor of this process, claims included.
pub(crate) fn claim_when_free(path: &Path, sharing: Sharing) -> Claim {
    loop {
        match Claim::take(path, sharing) {
            Err(ClaimError::InUse { .. }) => std::thread::yield_now(),
            other => return other.unwrap(),
        }
    }
}

/// Writes, reads, flushes and discards at random, and compares every byte that is read with `model`. Discarded ranges
/// are written again, because their content is undefined until then.
pub(crate) fn run_random_io(device: &dyn BlockDevice, model: &mut [u8], steps: u32, longest_bytes: u64, seed: u64) {
    let mut rng = Rng::new(seed);
    let sector = u64::from(device.geometry().logical_sector_bytes);
    let size = model.len() as u64;
    assert!(device.geometry().size_bytes >= size);
    for step in 0..steps {
        let len = sector * (1 + rng.below(longest_bytes / sector));
        let offset = sector * rng.below((size - len) / sector + 1);
        let range = usize::try_from(offset).unwrap()..usize::try_from(offset + len).unwrap();
        let context = || format!("seed {seed}, step {step}, {len} bytes at {offset}");
        match rng.below(11) {
            0..4 => {
                let buf = block_on(device.read(offset, IoBuf::zeroed(range.len()))).unwrap();
                assert!(buf[..] == model[range], "read differs: {}", context());
            }
            4..9 => {
                let bytes = rng.bytes(range.len());
                let durability = if rng.below(4) == 0 { Durability::Durable } else { Durability::Cached };
                let back = block_on(device.write(offset, IoBuf::copied_from(&bytes), durability)).unwrap();
                assert!(back[..] == bytes[..], "the buffer comes back unchanged: {}", context());
                model[range].copy_from_slice(&bytes);
            }
            9 => {
                block_on(device.write_zeroes(offset, len)).unwrap();
                model[range].fill(0);
            }
            _ => {
                block_on(device.discard(offset, len)).unwrap();
                let bytes = rng.bytes(range.len());
                block_on(device.write(offset, IoBuf::copied_from(&bytes), Durability::Cached)).unwrap();
                block_on(device.flush()).unwrap();
                model[range].copy_from_slice(&bytes);
            }
        }
    }
}

/// Compares the whole of a device with `model`.
pub(crate) fn assert_content(device: &dyn BlockDevice, model: &[u8]) {
    let piece = 1 << 20;
    for (index, expected) in model.chunks(piece).enumerate() {
        let buf = block_on(device.read((index * piece) as u64, IoBuf::zeroed(expected.len()))).unwrap();
        assert!(buf[..] == *expected, "differs in MiB {index}");
    }
}
