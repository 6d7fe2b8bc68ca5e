//! The process that makes the system calls on one node's mount, with a thread for each worker.

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::{self, IoSlice, IoSliceMut, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::rc::Rc;

use rustix::fs::{AtFlags, CWD, FallocateFlags, IFlags, MemfdFlags, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;
use rustix::pipe::{SpliceFlags, splice};

use super::call::{self, Attribute, Call, Descriptor, EntryKind, Interface};
use super::system::{self, Memory};
use super::{FILE_BYTES_MAX, PAGE};
use crate::aio;

/// The data that fits into a pipe at any alignment.
const PIPE_BYTES: usize = 8 * PAGE;
/// The requests into which an asynchronous or vectored write is divided.
const PIECES: usize = 3;

/// Serves the connections to the listening socket on standard input, in the current directory, until it is killed.
pub fn serve_agent() {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned().unwrap());
    for stream in listener.incoming() {
        std::thread::spawn(move || {
            let mut thread = Thread::default();
            call::serve(&stream.unwrap(), |call, payload| {
                thread.execute(call, payload).map_err(|error| error.raw_os_error().unwrap_or_else(|| panic!("{error}")))
            })
        });
    }
}

#[derive(Default)]
struct Thread {
    files: HashMap<Descriptor, Rc<File>>,
    mappings: HashMap<Descriptor, Memory>,
}

fn number(value: usize) -> Vec<u8> {
    value.to_le_bytes().to_vec()
}

fn open(path: impl AsRef<Path>, flags: i32) -> io::Result<File> {
    Ok(rustix::fs::open(path.as_ref(), OFlags::from_bits_retain(flags as u32), Mode::RUSR | Mode::WUSR)?.into())
}

impl Thread {
    fn file(&mut self, descriptor: &Descriptor) -> io::Result<Rc<File>> {
        if !self.files.contains_key(descriptor) {
            self.files.insert(descriptor.clone(), Rc::new(open(&descriptor.path, descriptor.flags)?));
        }
        Ok(Rc::clone(&self.files[descriptor]))
    }

    fn map(&mut self, descriptor: &Descriptor) -> io::Result<Memory> {
        Memory::of_file(&*self.file(descriptor)?, FILE_BYTES_MAX, descriptor.flags & libc::O_RDWR != 0)
    }

    fn mapping(&mut self, descriptor: &Descriptor) -> io::Result<&mut Memory> {
        if !self.mappings.contains_key(descriptor) {
            let mapping = self.map(descriptor)?;
            self.mappings.insert(descriptor.clone(), mapping);
        }
        Ok(self.mappings.get_mut(descriptor).unwrap())
    }

    fn execute(&mut self, call: Call, payload: &[u8]) -> io::Result<Vec<u8>> {
        match call {
            Call::Write { file, offset, via } => return write(&*self.file(&file)?, payload, offset, via).map(number),
            Call::Read { file, offset, len, via } => return read(&*self.file(&file)?, len, offset as u64, via),
            Call::Store { file, offset, syncs } => {
                let mapping = self.mapping(&file)?;
                mapping.part(offset, payload.len()).copy_from_slice(payload);
                if syncs {
                    mapping.sync()?;
                }
            }
            Call::Load { file, offset, len } => return Ok(self.mapping(&file)?.part(offset, len).to_vec()),
            Call::Map(file) => drop(self.map(&file)?),
            Call::Copy { from, from_offset, to, offset, len } => {
                let (from, to) = (self.file(&from)?, self.file(&to)?);
                let (mut from_offset, mut offset) = (from_offset as u64, offset as u64);
                let copy =
                    |rest| rustix::fs::copy_file_range(&from, Some(&mut from_offset), &to, Some(&mut offset), rest);
                return repeat(len, copy).map(number);
            }
            Call::Truncate { file, size } => self.file(&file)?.set_len(size as u64)?,
            Call::Allocate { file, mode, offset, len } => {
                let mode = FallocateFlags::from_bits_retain(mode as u32);
                rustix::fs::fallocate(self.file(&file)?, mode, offset as u64, len as u64)?;
            }
            Call::Fsync { file, is_data_only: true } => self.file(&file)?.sync_data()?,
            Call::Fsync { file, is_data_only: false } => self.file(&file)?.sync_all()?,
            Call::Advise { file, offset, len, advice } => system::advise(&*self.file(&file)?, offset, len, advice)?,
            Call::Fstat(file) => return Ok(number(self.file(&file)?.metadata()?.len() as usize)),
            Call::SeekEnd(file) => return Ok(number((&*self.file(&file)?).seek(SeekFrom::End(0))? as usize)),
            Call::Stat(path) => return Ok(number(fs::metadata(path)?.len() as usize)),
            Call::CloseAll(path) => self.close(|file| file.path == path),
            Call::Open(file) => drop(self.file(&file)?),
            Call::Close(closed) => self.close(|file| *file == closed),
            Call::Lock { file, lock, waits } => system::lock(&*self.file(&file)?, lock, waits)?,
            Call::Unlock { file, lock } => system::unlock(&*self.file(&file)?, lock)?,
            Call::JournalData(file) => rustix::fs::ioctl_setflags(self.file(&file)?, IFlags::JOURNALING)?,
            Call::Set(path, attribute) => set(&path, attribute, payload)?,
            Call::Get(path, attribute) => return get(&path, attribute),
            Call::MakeDirectory(path) => fs::create_dir(path)?,
            Call::Create(path, kind) => create(&path, kind, payload)?,
            Call::CreateUnnamed(path) => {
                let mut file = open(Path::new(&path).parent().unwrap(), libc::O_TMPFILE | libc::O_WRONLY)?;
                file.write_all(payload)?;
                let link = format!("/proc/self/fd/{}", file.as_raw_fd());
                rustix::fs::linkat(CWD, link, CWD, path, AtFlags::SYMLINK_FOLLOW)?;
            }
            Call::Inspect(path) => return inspect(&path),
            Call::Link(from, to) => fs::hard_link(from, to)?,
            Call::Rename { from, to, flags } => {
                rustix::fs::renameat_with(CWD, from, CWD, to, RenameFlags::from_bits_retain(flags))?;
            }
            Call::Remove(path) if fs::symlink_metadata(&path)?.is_dir() => fs::remove_dir_all(path)?,
            Call::Remove(path) => fs::remove_file(path)?,
            Call::List { path, stats } => return list(&path, stats),
        }
        Ok(Vec::new())
    }

    fn close(&mut self, selects: impl Fn(&Descriptor) -> bool) {
        self.files.retain(|file, _| !selects(file));
        self.mappings.retain(|file, _| !selects(file));
    }
}

/// Calls `transfer` with the remaining length until it has moved `len` bytes or returns 0. Returns the total.
fn repeat(len: usize, mut transfer: impl FnMut(usize) -> rustix::io::Result<usize>) -> io::Result<usize> {
    let mut done = 0;
    while done < len {
        match transfer(len - done)? {
            0 => break,
            count => done += count,
        }
    }
    Ok(done)
}

fn memory_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("transfer", MemfdFlags::empty())?.into())
}

fn write(mut file: &File, data: &[u8], offset: usize, via: Interface) -> io::Result<usize> {
    let mut memory = Memory::holding(data);
    let data = &*memory.part(0, data.len());
    let piece_bytes = data.len().div_ceil(PIECES).next_multiple_of(PAGE);
    let mut position = offset as u64;
    match via {
        Interface::Plain => file.write_at(data, position),
        Interface::Vectored => {
            Ok(rustix::io::pwritev(file, &Vec::from_iter(data.chunks(piece_bytes).map(IoSlice::new)), position)?)
        }
        Interface::Aio => {
            let pieces: Vec<_> = (position..).step_by(piece_bytes).zip(data.chunks(piece_bytes)).collect();
            aio::write(file, &pieces, || ()).into_iter().sum()
        }
        Interface::IoUring => system::ring_write(file, data, position),
        Interface::Sendfile => {
            let source = memory_file()?;
            source.write_all_at(data, 0)?;
            file.seek(SeekFrom::Start(position))?;
            repeat(data.len(), |rest| rustix::fs::sendfile(file, &source, None, rest))
        }
        Interface::Splice => {
            let (output, mut input) = io::pipe()?;
            for piece in data.chunks(PIPE_BYTES) {
                input.write_all(piece)?;
                repeat(piece.len(), |rest| {
                    splice(&output, None, file, Some(&mut position), rest, SpliceFlags::empty())
                })?;
            }
            Ok(position as usize - offset)
        }
    }
}

fn read(file: &File, len: usize, mut offset: u64, via: Interface) -> io::Result<Vec<u8>> {
    let mut memory = Memory::untouched(len);
    let buffer = memory.part(0, len);
    let count = match via {
        Interface::Plain => file.read_at(buffer, offset)?,
        Interface::Vectored => {
            let (first, second) = buffer.split_at_mut(len / 2 / PAGE * PAGE);
            rustix::io::preadv(file, &mut [IoSliceMut::new(first), IoSliceMut::new(second)], offset)?
        }
        Interface::Aio => aio::read(file, &[offset], buffer).remove(0)?,
        Interface::IoUring => system::ring_read(file, buffer, offset)?,
        Interface::Sendfile => {
            let copy = memory_file()?;
            let count = repeat(len, |rest| rustix::fs::sendfile(&copy, file, Some(&mut offset), rest))?;
            copy.read_exact_at(&mut buffer[..count], 0)?;
            count
        }
        Interface::Splice => {
            let (mut output, input) = io::pipe()?;
            repeat(len, |rest| {
                let count = splice(file, Some(&mut offset), &input, None, rest.min(PIPE_BYTES), SpliceFlags::empty())?;
                output.read_exact(&mut buffer[len - rest..][..count]).unwrap();
                Ok(count)
            })?
        }
    };
    Ok(buffer[..count].to_vec())
}

fn set(path: &str, attribute: Attribute, value: &[u8]) -> io::Result<()> {
    let number = || u32::from_le_bytes(value.try_into().unwrap());
    match attribute {
        Attribute::Mode => fs::set_permissions(path, Permissions::from_mode(number())),
        Attribute::Owner => std::os::unix::fs::chown(path, Some(number()), Some(number())),
        Attribute::Extended(index) if value.is_empty() => Ok(rustix::fs::removexattr(path, format!("user.{index}"))?),
        Attribute::Extended(index) => {
            Ok(rustix::fs::setxattr(path, format!("user.{index}"), value, XattrFlags::empty())?)
        }
    }
}

fn get(path: &str, attribute: Attribute) -> io::Result<Vec<u8>> {
    match attribute {
        Attribute::Mode => Ok((fs::metadata(path)?.mode() & 0o7777).to_le_bytes().to_vec()),
        Attribute::Owner => Ok(fs::metadata(path)?.uid().to_le_bytes().to_vec()),
        Attribute::Extended(index) => {
            let mut value = vec![0; 64 << 10];
            let len = match rustix::fs::getxattr(path, format!("user.{index}"), &mut value[..]) {
                Err(Errno::NODATA) => 0,
                result => result?,
            };
            Ok(value[..len].to_vec())
        }
    }
}

fn create(path: &str, kind: EntryKind, content: &[u8]) -> io::Result<()> {
    match kind {
        EntryKind::File => open(path, libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL)?.write_all(content),
        EntryKind::Symlink => std::os::unix::fs::symlink(std::ffi::OsStr::from_bytes(content), path),
        EntryKind::Directory => {
            fs::create_dir(path)?;
            fs::write(format!("{path}/file"), content)
        }
    }
}

fn inspect(path: &str) -> io::Result<Vec<u8>> {
    let (kind, content) = match fs::symlink_metadata(path)?.file_type() {
        kind if kind.is_dir() => (EntryKind::Directory, fs::read(format!("{path}/file"))?),
        kind if kind.is_symlink() => (EntryKind::Symlink, fs::read_link(path)?.into_os_string().into_vec()),
        _ => (EntryKind::File, fs::read(path)?),
    };
    Ok([&[kind as u8], &content[..]].concat())
}

fn list(path: &str, stats: bool) -> io::Result<Vec<u8>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        // Another worker may have removed the entry.
        if stats
            && let Err(error) = entry.metadata()
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        names.extend_from_slice(entry.file_name().as_bytes());
        names.push(b'/');
    }
    Ok(names)
}
