//! A minimal FUSE server that shows a race inside the kernel: fstat(2) can return a size that was already invalidated.
//!
//! The kernel marks attributes valid before it stores them, and fstat reads both without a lock. This server's root is
//! one file. It grows the file, invalidates the attributes, and only then publishes the size; readers count results
//! below the published size. Only a timeout of zero on every reply avoids the race.
//!
//! As root: `stale_stat EMPTY_FILE SECONDS [TIMEOUT_SECONDS]`

use std::error::Error;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::{Duration, Instant};

use rustix::mount::{MountFlags, UnmountFlags};

const GETATTR: u8 = 3;
const INIT: u8 = 26;
const NOTIFY_INVAL_INODE: i32 = 2;

static SIZE: AtomicU64 = AtomicU64::new(0);
static PUBLISHED: AtomicU64 = AtomicU64::new(0);

/// Writes a message of 64-bit words, in the layout of a little-endian machine.
fn send(mut fuse: &File, unique: &[u8], status: i32, words: &[u64]) -> io::Result<()> {
    let len = u32::try_from(16 + 8 * words.len()).map_err(io::Error::other)?;
    let mut message = [&len.to_le_bytes(), &status.to_le_bytes(), unique].concat();
    message.extend(words.iter().flat_map(|word| word.to_le_bytes()));
    fuse.write_all(&message)
}

fn serve(mut fuse: &File, timeout_seconds: u64) -> io::Result<()> {
    let mut request = vec![0; 1 << 17];
    while fuse.read(&mut request)? > 0 {
        let (opcode, unique) = (request[4], &request[8..16]);
        match opcode {
            INIT => send(fuse, unique, 0, &[7 | 31 << 32, 0, 4096 << 32, 0, 0, 0, 0, 0])?,
            GETATTR => {
                let (size, mode, links) = (SIZE.load(SeqCst), 0o100_644 << 32, 1);
                send(fuse, unique, 0, &[timeout_seconds, 0, 1, size, 0, 0, 0, 0, 0, mode, links, 0, 0])?;
            }
            _ => send(fuse, unique, -libc::ENOSYS, &[])?,
        }
    }
    Ok(())
}

fn count_stale(path: &str, end: Instant) -> io::Result<u64> {
    let mut stale = 0;
    while Instant::now() < end {
        let published = PUBLISHED.load(SeqCst);
        stale += u64::from(std::fs::metadata(path)?.len() < published);
    }
    Ok(stale)
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [path, seconds, timeout @ ..] = &arguments[..] else {
        return Err("usage: stale_stat EMPTY_FILE SECONDS [TIMEOUT_SECONDS]".into());
    };
    let end = Instant::now() + Duration::from_secs(seconds.parse::<u16>()?.into());
    let timeout_seconds = timeout.first().map_or(Ok(1), |text| text.parse())?;
    let fuse = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = CString::new(format!("fd={},rootmode=100000,user_id=0,group_id=0", fuse.as_raw_fd()))?;
    rustix::mount::mount("stale_stat", path, "fuse", MountFlags::empty(), options.as_c_str())?;
    let server = fuse.try_clone()?;
    thread::spawn(move || serve(&server, timeout_seconds));
    // The kernel refuses notifications until INIT is answered.
    std::fs::metadata(path)?;
    let stale = thread::scope(|scope| -> io::Result<u64> {
        let readers = [(); 2].map(|()| scope.spawn(|| count_stale(path, end)));
        while Instant::now() < end {
            let size = SIZE.fetch_add(1, SeqCst) + 1;
            send(&fuse, &[0; 8], NOTIFY_INVAL_INODE, &[1, u64::MAX, 0])?;
            PUBLISHED.store(size, SeqCst);
            thread::sleep(Duration::from_micros(20));
        }
        readers.into_iter().map(|reader| reader.join().map_err(|_| io::Error::other("a reader panicked"))?).sum()
    });
    rustix::mount::unmount(path, UnmountFlags::DETACH)?;
    println!("{} stale sizes in {} invalidations", stale?, PUBLISHED.load(SeqCst));
    Ok(())
}
