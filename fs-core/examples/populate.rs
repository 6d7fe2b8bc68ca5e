//! Fills an empty volume with files for `tests/bench/fsck`, without FUSE: `populate IMAGE FILES`.
//!
//! The tree has two levels of directories, with 200 files in each lower directory. One file in 1,000 has 1 MiB, one in
//! 8 has 16 KiB, and the others have 1 KiB and are stuffed.

use std::error::Error;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use fs_core::error::FsError;
use fs_core::fs::{Fs, MountOptions};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Caller, Timestamp, WriteFlags};
use fs_core::types::env::Env;
use futures_util::{StreamExt, TryStreamExt, stream};

const FILES_PER_DIRECTORY: usize = 200;
const FILES_PER_TOP_DIRECTORY: usize = 50 * FILES_PER_DIRECTORY;
/// Top directories that are filled concurrently.
const WRITERS: usize = 8;
const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };

struct Clock;

impl Env for Clock {
    fn now(&self) -> Timestamp {
        Timestamp { sec: 1_700_000_000, nsec: 0 }
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

async fn create(fs: &Fs, parent: InodeNo, number: usize) -> Result<(), FsError> {
    let len = match number {
        _ if number.is_multiple_of(1000) => 1 << 20,
        _ if number.is_multiple_of(8) => 16 << 10,
        _ => 1 << 10,
    };
    let ino = fs.mknod(parent, format!("file-{number}.dat").as_bytes(), 0o100_644, (0, 0), ROOT).await?.ino;
    fs.write(ino, 0, vec![b'x'; len], WriteFlags::default(), ROOT).await?;
    fs.forget(ino, 1);
    Ok(())
}

/// Creates the files from number `first` up to `end` below a new top directory.
async fn fill(fs: &Fs, first: usize, end: usize) -> Result<(), FsError> {
    let top = fs.mkdir(fs.root(), format!("top-{first}").as_bytes(), 0o755, ROOT).await?.ino;
    for start in (first..end).step_by(FILES_PER_DIRECTORY) {
        let parent = fs.mkdir(top, format!("dir-{start}").as_bytes(), 0o755, ROOT).await?.ino;
        for number in start..end.min(start + FILES_PER_DIRECTORY) {
            create(fs, parent, number).await?;
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [image, files] = arguments.as_slice() else { return Err("usage: populate IMAGE FILES".into()) };
    let files: usize = files.parse()?;
    let device = block::open_to_fill(Path::new(image), block::OpenOptions::default())?;
    let fs = Fs::mount(device, MountOptions::default(), Arc::new(Clock)).await?;
    tokio::spawn(Arc::clone(&fs).background());
    stream::iter((0..files).step_by(FILES_PER_TOP_DIRECTORY))
        .map(|first| fill(&fs, first, files.min(first + FILES_PER_TOP_DIRECTORY)))
        .buffer_unordered(WRITERS)
        .try_collect::<()>()
        .await?;
    Ok(fs.unmount().await?)
}
