//! Finds the processes of a command without its supervisor.
//!
//! Each process inherits two marks: a control group, if the host has a writable hierarchy, and a random soft limit on
//! file locks, which Linux does not enforce. Both survive fork(2), setsid(2), setuid(2) and execve(2). The daemon keeps
//! them in a locked file, so another daemon finds them if this one dies too.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, setrlimit};
use serde::{Deserialize, Serialize};
use support::proc::{self, Status};

use crate::cgroup::{self, EXIT_TIMEOUT};

const EXIT_POLL: Duration = Duration::from_millis(5);

/// The directory of the records. A daemon without the privilege for `/run` uses its user's runtime directory.
fn records() -> io::Result<PathBuf> {
    let create = |runtime: &Path| {
        let directory = runtime.join("lunfs/commands");
        std::fs::create_dir_all(&directory)?;
        rustix::fs::access(&directory, rustix::fs::Access::WRITE_OK)?;
        Ok(directory)
    };
    let own = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from).filter(|own| own.is_absolute());
    create(Path::new("/run")).or_else(|error| own.map_or(Err(error), |own| create(&own)))
}

/// The marks of one instance of a command.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Marks {
    group: Option<PathBuf>,
    limit: u64,
}

impl Marks {
    /// Marks this process and its future descendants.
    pub(crate) fn apply(&self) {
        if let Some(group) = &self.group {
            _ = std::fs::write(group.join("cgroup.procs"), "0");
        }
        setrlimit(Resource::Locks, Rlimit { current: Some(self.limit), maximum: None }).ok();
    }

    /// Kills the processes in the control group, and returns whether the group is gone.
    pub(crate) fn remove_group(&self) -> bool {
        self.group.iter().all(|group| {
            cgroup::kill(group);
            cgroup::remove(group)
        })
    }

    /// Kills all marked processes, and gives them time to release their ports and files.
    fn kill(&self) {
        self.remove_group();
        cgroup::kill_all(|| self.limited_processes());
        let started = Instant::now();
        // A zombie holds nothing, and its new parent may be slow to reap it.
        let is_zombie = |process: &Pid| Status::of(process).is_some_and(|status| status.has_exited());
        while !(self.remove_group() && self.limited_processes().iter().all(is_zombie))
            && started.elapsed() < EXIT_TIMEOUT
        {
            std::thread::sleep(EXIT_POLL);
        }
    }

    /// The processes marked by the soft limit. Reads only a file that stays readable while a process is blocked in
    /// execve(2) or in a page fault.
    fn limited_processes(&self) -> Vec<Pid> {
        let limit = self.limit.to_string();
        let is_marked = |process: &Pid| {
            let limits = proc::text(process.as_raw_pid(), "limits").unwrap_or_default();
            let mut values = limits.lines().filter_map(|line| line.strip_prefix("Max file locks"));
            values.any(|values| values.split_whitespace().next() == Some(&limit))
        };
        let all = proc::pids().into_iter().flatten().filter_map(|pid| Pid::from_raw(pid.cast_signed()));
        all.filter(is_marked).collect()
    }
}

/// The daemon's record of the marks of a running command.
pub(super) struct Tracking {
    pub(super) marks: Marks,
    path: PathBuf,
    _locked: File,
}

impl Tracking {
    /// Creates the marks for an instance of `service`, and their locked record. Blocks.
    pub(super) fn begin(service: &str) -> io::Result<Self> {
        // The limit is far above any real one, below "unlimited", and within the range of the host's `long`.
        let random = RandomState::new().hash_one(service) >> (66 - usize::BITS);
        let limit = random | 1 << (usize::BITS - 2);
        let name = format!("lunfs-{service}-{limit:x}");
        let path = records()?.join(&name);
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        file.lock()?;
        // Below the daemon's own group, so the limits and the lifetime that the host has set for that still apply.
        let mut groups = cgroup::own().into_iter().map(|own| own.join(&name));
        let marks = Marks { group: groups.find(|group| std::fs::create_dir(group).is_ok()), limit };
        // `kill_abandoned` ignores an empty record, so the content is written only once the file is locked.
        let written = serde_json::to_vec(&marks).map_err(io::Error::from).and_then(|record| file.write_all(&record));
        // If /run is full, a sparse file of one byte still fits. `marks_by_name` then takes the limit from its name.
        let written = written.or_else(|_| file.set_len(1));
        let tracking = Self { marks, path, _locked: file };
        match written {
            Ok(()) => Ok(tracking),
            Err(error) => {
                tracking.end(true);
                Err(error)
            }
        }
    }

    /// Kills the marked processes, unless the supervisor has confirmed that it did so. Blocks.
    pub(super) fn end(self, is_confirmed: bool) {
        if !is_confirmed {
            self.marks.kill();
        }
        // Otherwise `kill_abandoned` removes the group later.
        if self.marks.remove_group() {
            std::fs::remove_file(&self.path).ok();
        }
    }
}

fn marks_by_name(file: &File, path: &Path) -> Option<Marks> {
    let limit = u64::from_str_radix(path.to_str()?.rsplit_once('-')?.1, 16).ok()?;
    (file.metadata().ok()?.len() == 1).then_some(Marks { group: None, limit })
}

/// Kills the commands on this host whose daemon has exited. Blocks.
pub(super) fn kill_abandoned() {
    for path in records().and_then(std::fs::read_dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        // The lock is shared, because a concurrent search that holds it may not have killed the processes yet.
        if let Some(file) = File::open(&path).ok().filter(|file| file.try_lock_shared().is_ok())
            && let Some(marks) =
                serde_json::from_reader(io::BufReader::new(&file)).ok().or_else(|| marks_by_name(&file, &path))
        {
            Tracking { marks, path, _locked: file }.end(false);
        }
    }
}
