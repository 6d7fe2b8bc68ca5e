//! Reads `/proc`. A process is given by its ID, by the ID of one of its threads, or as `"self"`.
//!
//! A process can hold a lock while it waits for a FUSE request. `status`, `cgroup` and `limits` stay readable then.
//! `stat` and `exe` block while it closes files in exec(2), and `maps`, `mem` and `cmdline` while it waits for a page.

use std::fmt::Display;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fs, io};

pub const ROOT: &str = "/proc";

pub fn path(process: impl Display, file: &str) -> PathBuf {
    format!("{ROOT}/{process}/{file}").into()
}

pub fn bytes(process: impl Display, file: &str) -> io::Result<Vec<u8>> {
    fs::read(path(process, file))
}

/// Replaces invalid UTF-8, which a process can put into its name.
pub fn text(process: impl Display, file: &str) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&bytes(process, file)?).into_owned())
}

/// A file that belongs to no process.
pub fn system(file: &str) -> io::Result<String> {
    text(".", file)
}

pub fn link(process: impl Display, file: &str) -> io::Result<PathBuf> {
    path(process, file).read_link()
}

/// The inode number that identifies a namespace.
pub fn namespace(process: impl Display, kind: &str) -> io::Result<u64> {
    Ok(path(process, "ns").join(kind).metadata()?.ino())
}

/// Whether `/proc` belongs to this process's PID namespace.
pub fn is_own() -> io::Result<bool> {
    Ok(link(".", "self")? == Path::new(&std::process::id().to_string()))
}

/// The entries of `task` or `fd`.
pub fn numbers<T: FromStr>(process: impl Display, directory: &str) -> io::Result<Vec<T>> {
    Ok(path(process, directory).read_dir()?.filter_map(|it| it.ok()?.file_name().to_str()?.parse().ok()).collect())
}

pub fn pids() -> io::Result<Vec<u32>> {
    numbers(".", "")
}

/// The ID of the process to which a thread belongs. Unlike a read of `status`, this takes no reference to the address
/// space, so the caller never has to unmap the files of a process that exits meanwhile.
pub fn main_thread(thread: u32) -> Option<u32> {
    let threads = fs::File::open(path(thread, "task")).ok()?;
    // The kernel lists the main thread first, after `.` and `..`. A small buffer saves listing all the others.
    let mut buffer = [std::mem::MaybeUninit::uninit(); 96];
    let mut entries = rustix::fs::RawDir::new(threads, &mut buffer);
    loop {
        if let Ok(id) = entries.next()?.ok()?.file_name().to_str().ok()?.parse() {
            return Some(id);
        }
    }
}

/// The links to the open files of a process.
pub fn open_files(process: impl Display) -> io::Result<Vec<PathBuf>> {
    Ok(path(process, "fd").read_dir()?.flatten().map(|entry| entry.path()).collect())
}

/// The text of `status`.
#[derive(Debug)]
pub struct Status(String);

impl Status {
    pub fn of(process: impl Display) -> Option<Self> {
        text(process, "status").ok().map(Self)
    }

    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    pub fn field(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(":\t"))
    }

    pub fn numbers(&self, name: &str) -> impl Iterator<Item = u32> {
        self.field(name).unwrap_or_default().split_ascii_whitespace().flat_map(str::parse)
    }

    pub fn number(&self, name: &str) -> Option<u32> {
        self.numbers(name).next()
    }

    /// A set of signals or capabilities.
    pub fn mask(&self, name: &str) -> Option<u64> {
        u64::from_str_radix(self.field(name)?, 16).ok()
    }

    pub fn has_exited(&self) -> bool {
        self.field("State").zip(self.field("Threads")).is_some_and(|(state, threads)| has_exited(state, threads))
    }
}

/// A process looks like a zombie as soon as its main thread has exited, while other threads may still run.
fn has_exited(state: &str, threads: &str) -> bool {
    state.starts_with(['Z', 'X']) && matches!(threads, "0" | "1")
}

/// The `stat` of a thread, or of a process's main thread. Times are in clock ticks.
#[derive(Debug)]
pub struct Stat {
    pub name: String,
    pub state: char,
    pub parent: u32,
    pub cpu_time: u64,
    /// Since the boot. It distinguishes processes with the same ID.
    pub started: u64,
    pub has_exited: bool,
}

impl Stat {
    pub fn of(thread: u32) -> io::Result<Self> {
        Self::parse(&text(thread, &format!("task/{thread}/stat"))?).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn parse(stat: &str) -> Option<Self> {
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(')')?;
        let fields: Vec<&str> = fields.split_ascii_whitespace().collect();
        let [state, parent, .., user, system, _, _, _, _, threads, _, started] = *fields.first_chunk::<20>()?;
        Some(Self {
            name: name.to_owned(),
            state: state.parse().ok()?,
            parent: parent.parse().ok()?,
            cpu_time: u64::saturating_add(user.parse().ok()?, system.parse().ok()?),
            started: started.parse().ok()?,
            has_exited: has_exited(state, threads),
        })
    }
}

/// A line of `maps`.
#[derive(Debug)]
pub struct Mapping {
    pub addresses: Range<u64>,
    pub ino: u64,
    pub offset: u64,
    pub is_shared: bool,
    /// It is shared and writable.
    pub can_store: bool,
}

impl Mapping {
    /// The mappings of files on the device with this major and minor number.
    pub fn all(process: u32, (major, minor): (u32, u32)) -> Vec<Self> {
        let device = format!("{major:02x}:{minor:02x}");
        text(process, "maps").unwrap_or_default().lines().filter_map(|line| Self::parse(line, &device)).collect()
    }

    fn parse(line: &str, device: &str) -> Option<Self> {
        let hex = |text| u64::from_str_radix(text, 16).ok();
        let [addresses, access, offset, on, ino] = *line.split(' ').take(5).collect::<Vec<_>>() else { return None };
        let (start, end) = addresses.split_once('-').filter(|_| on == device)?;
        let is_shared = access.ends_with('s');
        let can_store = is_shared && access.contains('w');
        Some(Self {
            addresses: hex(start)?..hex(end)?,
            ino: ino.parse().ok()?,
            offset: hex(offset)?,
            is_shared,
            can_store,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn stat(name: &str, state: char, threads: u32) -> String {
        format!("7 ({name}) {state} 3 7 7 0 -1 0 0 0 0 0 5 6 0 0 20 0 {threads} 0 4711 0 0\n")
    }

    #[test]
    fn a_zombie_has_exited_unless_it_has_other_threads() {
        for (state, threads, has_exited) in [('Z', 1, true), ('Z', 2, false), ('S', 1, false)] {
            assert_eq!(Stat::parse(&stat("a", state, threads)).unwrap().has_exited, has_exited);
            assert_eq!(Status(format!("State:\t{state} (x)\nThreads:\t{threads}\n")).has_exited(), has_exited);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_name_cannot_forge_the_other_fields(name in "[() Z0-9\n]{0,15}", cut in 0_usize..40) {
            let text = stat(&name, 'S', 1);
            let found = Stat::parse(&text).unwrap();
            prop_assert_eq!((&found.name, found.parent, found.cpu_time, found.started), (&name, 3, 11, 4711));
            prop_assert!(Stat::parse(&text[..cut]).is_none());
        }

        #[test]
        fn only_a_shared_writable_mapping_can_store(access in "r[w-]-[sp]", path in ".{0,20}") {
            let line = format!("1000-3000 {access} 00002000 00:2d 77    {path}");
            let Mapping { addresses, ino, offset, is_shared, can_store } = Mapping::parse(&line, "00:2d").unwrap();
            prop_assert_eq!(is_shared, access.ends_with('s'));
            prop_assert_eq!((addresses, ino, offset, can_store), (0x1000..0x3000, 77, 0x2000, access == "rw-s"));
            prop_assert!(Mapping::parse(&line, "00:2e").or(Mapping::parse(&path, "00:2d")).is_none());
        }
    }
}
