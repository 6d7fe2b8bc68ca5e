//! The running kernel sends the same requests as the simulation's model of it: both must match `tests/sim/traces.txt`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // A failed check panics.

#[path = "../../sim/src/fuse/trace_table.rs"]
mod trace_table;

use std::fs::{self, File, FileTimes, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use std::time::{Duration, Instant};

use lunfs_tests::mapping::Mapping;
use lunfs_tests::mounts::Mounts;
use lunfs_tests::need;
use lunfs_tests::requests::Counter;
use lunfs_tests::watchdog::Watchdog;
use trace_table::{Step, column, traces};

const FILE_BYTES: usize = 8704;
/// A cache timeout can expire within a slower trace, so a difference means nothing. The next files are used then.
const TRACE_MAX: Duration = Duration::from_secs(1);
const ATTEMPTS: usize = 8;

struct Player {
    path: PathBuf,
    directory: PathBuf,
    file: Option<File>,
    mapping: Option<Mapping>,
}

impl Player {
    fn new(root: &Path, trace: usize, attempt: usize) -> Self {
        let [path, directory] = ["f", "d"].map(|kind| root.join(format!("{kind}{trace}.{attempt}")));
        Self { path, directory, file: None, mapping: None }
    }

    /// The access times are as old as those of the simulated volume.
    fn populate(&self) {
        fs::write(&self.path, [0; FILE_BYTES]).unwrap();
        fs::create_dir(&self.directory).unwrap();
        ["c", "d"].iter().for_each(|name| fs::write(self.directory.join(name), "").unwrap());
        for path in [&self.path, &self.directory] {
            File::open(path).unwrap().set_times(FileTimes::new().set_accessed(UNIX_EPOCH)).unwrap();
        }
    }

    fn call(&mut self, call: &str) {
        let words: Vec<&str> = call.split(' ').collect();
        let number = |index: usize| words[index].parse::<usize>().unwrap();
        let entry = |index: usize| self.directory.join(words[index]);
        let (open, mapping) = (|| self.file.as_ref().unwrap(), || self.mapping.as_ref().unwrap());
        match words[0] {
            "stat" => _ = rustix::fs::stat(&self.path).unwrap(),
            "chmod" => fs::set_permissions(&self.path, Permissions::from_mode(0o644)).unwrap(),
            "truncate" => truncate(&self.path, number(1)),
            "open" => self.file = Some(File::options().read(true).write(words[1] == "rw").open(&self.path).unwrap()),
            "fstat" => _ = rustix::fs::fstat(open()).unwrap(),
            "read" => open().read_exact_at(&mut [0; 512], number(1) as u64).unwrap(),
            "write" => open().write_all_at(&vec![1; number(2)], number(1) as u64).unwrap(),
            "fsync" => open().sync_all().unwrap(),
            "close" => self.file = None,
            "map" => self.mapping = Some(Mapping::shared(open(), FILE_BYTES)),
            "load" => _ = mapping().load(number(1)),
            "store" => mapping().store(number(1), 1),
            "unmap" => self.mapping = None,
            "lookup" => _ = rustix::fs::stat(entry(1)),
            "list" => fs::read_dir(&self.directory).unwrap().for_each(drop),
            "create" => drop(File::create_new(entry(1)).unwrap()),
            "rename" => fs::rename(entry(1), entry(2)).unwrap(),
            "unlink" => fs::remove_file(entry(1)).unwrap(),
            _ => panic!("unknown call: {call}"),
        }
    }

    /// Returns the differences from the table.
    fn play(mut self, root: &Path, trace: &[Step]) -> Vec<String> {
        let counter = Counter::of(root);
        rustix::fs::statx(rustix::fs::CWD, root, rustix::fs::AtFlags::STATX_FORCE_SYNC, rustix::fs::StatxFlags::MODE)
            .unwrap();
        let compare = |(call, expected): &Step| {
            let requests = counter.during(|| self.call(call));
            let found = column(|opcode| requests.of(&[opcode]));
            (found != *expected).then(|| format!("{call}: [{found}] instead of [{expected}]"))
        };
        trace.iter().filter_map(compare).collect()
    }
}

#[allow(unsafe_code)] // rustix has no truncate(2).
fn truncate(path: &Path, size_bytes: usize) {
    let path = std::ffi::CString::new(path.as_os_str().as_bytes()).unwrap();
    // SAFETY: `path` ends with a zero byte and outlives the call.
    assert_eq!(unsafe { libc::truncate(path.as_ptr(), size_bytes.try_into().unwrap()) }, 0);
}

#[test]
fn the_kernel_sends_the_requests_of_its_model() {
    need::linux_at_least((5, 14), "the modelled kernels");
    need::native_path("the requests of a modelled kernel");
    let _watchdog = Watchdog::minutes("traces of requests", 5);
    let Some(mut nodes) = Mounts::new("kernel-traces", 1) else { return };
    let traces = traces([(6, 12), (7, 3)].iter().filter(|first| need::linux() >= **first).count());
    for (trace, attempt) in (0..traces.len()).flat_map(|trace| (0..ATTEMPTS).map(move |attempt| (trace, attempt))) {
        Player::new(&nodes.dir(0), trace, attempt).populate();
    }
    nodes.mounts.remove(0).umount();
    nodes.mounts.push(nodes.mount(0));
    let root = nodes.dir(0);
    let check = |(number, trace): (usize, &Vec<Step>)| {
        let play = |attempt| {
            let (started, differences) = (Instant::now(), Player::new(&root, number, attempt).play(&root, trace));
            (differences.is_empty() || started.elapsed() < TRACE_MAX).then_some(differences)
        };
        let differences = (0..ATTEMPTS).find_map(play).expect("the host is too slow for a trace");
        (!differences.is_empty()).then(|| format!("trace {number}: {}", differences.join("; ")))
    };
    let failures: Vec<String> = traces.iter().enumerate().filter_map(check).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    nodes.end();
}
