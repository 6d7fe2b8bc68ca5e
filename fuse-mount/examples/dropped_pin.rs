//! A minimal FUSE server that shows a loss inside the kernel: an invalidation drops a page that direct I/O has pinned.
//!
//! This server's root is one file. The program maps its first page and reads the second one into it with `O_DIRECT`.
//! The server invalidates the file meanwhile, as it must before another node may use it. Every call succeeds, and the
//! data never reaches the file. No server learns of a pin by another filesystem or a device.
//!
//! As root: `dropped_pin EMPTY_FILE [keep]`. With `keep`, the server does not invalidate.
#![allow(unsafe_code)] // mmap(2).

use std::error::Error;
use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::SeqCst;

use rustix::mm::{MapFlags, MsyncFlags, ProtFlags};
use rustix::mount::{MountFlags, UnmountFlags};

const GETATTR: u8 = 3;
const OPEN: u8 = 14;
const READ: u8 = 15;
const WRITE: u8 = 16;
const INIT: u8 = 26;
const NOTIFY_INVAL_INODE: i32 = 2;
const PAGE: u64 = 4096;
const DATA: u8 = 0xaa;

/// The first byte of the file.
static STORED: AtomicU8 = AtomicU8::new(0);

/// Writes a message of 64-bit words, in the layout of a little-endian machine.
fn send(mut fuse: &File, unique: &[u8], status: i32, words: &[u64]) -> io::Result<()> {
    let len = u32::try_from(16 + 8 * words.len()).map_err(io::Error::other)?;
    let mut message = [&len.to_le_bytes(), &status.to_le_bytes(), unique].concat();
    message.extend(words.iter().flat_map(|word| word.to_le_bytes()));
    fuse.write_all(&message)
}

fn serve(mut fuse: &File, invalidates: bool) -> io::Result<()> {
    let mut request = vec![0; 1 << 17];
    while fuse.read(&mut request)? > 0 {
        let (opcode, unique, is_first_page) = (request[4], &request[8..16], request[48..56] == [0; 8]);
        match opcode {
            INIT => send(fuse, unique, 0, &[7 | 31 << 32, 0, PAGE << 32, 0, 0, 0, 0, 0])?,
            GETATTR => send(fuse, unique, 0, &[1, 0, 1, 2 * PAGE, 0, 0, 0, 0, 0, 0o100_644 << 32, 1, 0, 0])?,
            OPEN => send(fuse, unique, 0, &[0, 0])?,
            READ if is_first_page => send(fuse, unique, 0, &[0; 512])?,
            READ => {
                if invalidates {
                    send(fuse, &[0; 8], NOTIFY_INVAL_INODE, &[1, 0, PAGE])?;
                }
                send(fuse, unique, 0, &[u64::from_le_bytes([DATA; 8]); 512])?;
            }
            WRITE => {
                STORED.store(request[80], SeqCst);
                send(fuse, unique, 0, &[PAGE])?;
            }
            _ => send(fuse, unique, -libc::ENOSYS, &[])?,
        }
    }
    Ok(())
}

fn read_into_mapping(path: &str) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;
    let (len, access) = (rustix::param::page_size(), ProtFlags::READ | ProtFlags::WRITE);
    // SAFETY: the mapping is new, `len` bytes long, and used only here.
    unsafe {
        let page = rustix::mm::mmap(std::ptr::null_mut(), len, access, MapFlags::SHARED, &file, 0)?;
        direct.read_exact_at(std::slice::from_raw_parts_mut(page.cast(), len), PAGE)?;
        rustix::mm::msync(page, len, MsyncFlags::SYNC)?;
        Ok(rustix::mm::munmap(page, len)?)
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [path, keep @ ..] = &arguments[..] else { return Err("usage: dropped_pin EMPTY_FILE [keep]".into()) };
    let fuse = File::options().read(true).write(true).open("/dev/fuse")?;
    let options = CString::new(format!("fd={},rootmode=100000,user_id=0,group_id=0", fuse.as_raw_fd()))?;
    rustix::mount::mount("dropped_pin", path, "fuse", MountFlags::empty(), options.as_c_str())?;
    // The second thread serves the writeback that the invalidation waits for.
    for (server, invalidates) in [(fuse.try_clone()?, keep.is_empty()), (fuse, keep.is_empty())] {
        std::thread::spawn(move || serve(&server, invalidates));
    }
    let result = read_into_mapping(path);
    rustix::mount::unmount(path, UnmountFlags::DETACH)?;
    result?;
    println!(
        "read and msync succeeded; the data {}",
        if STORED.load(SeqCst) == DATA { "is stored" } else { "is lost" }
    );
    Ok(())
}
