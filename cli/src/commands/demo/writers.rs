//! Runs writer threads, and records which of their writes fsync has acknowledged.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;

use anyhow::{Context, bail};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use super::content;

/// The maximum size of one file, in bytes.
const FILE_BYTES_MAX: usize = 64 << 10;
/// After writing this many bytes to files, a writer only appends to its log.
const WRITER_BYTES_MAX: usize = 64 << 20;

/// The running writer threads.
pub(super) struct Load {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<(Acknowledged, Option<anyhow::Error>)>>,
}

struct Shared {
    acknowledged: AtomicU64,
    failed: AtomicBool,
    /// The node whose writes may fail, because the demo kills it.
    victim: AtomicUsize,
    /// Makes the writers stop.
    stopped: AtomicBool,
}

/// The value of `victim` while no node may fail.
const NO_VICTIM: usize = usize::MAX;

/// The writes that fsync has acknowledged. Paths are relative to the mount point, so any node can verify them.
#[derive(Debug, Default)]
pub(super) struct Acknowledged {
    /// Whole files: path, seed of the content and its length.
    files: Vec<(PathBuf, u64, usize)>,
    /// Log files: path and number of acknowledged lines.
    logs: Vec<(PathBuf, u64)>,
}

/// The totals of the verified writes.
pub(super) struct VerifiedWrites {
    pub(super) writes: u64,
    pub(super) bytes: u64,
}

impl Load {
    /// Starts `each` writers on each node, in separate directories below `folder`. `mounts` are the mount points of the
    /// nodes.
    pub(super) fn start(mounts: &[PathBuf], folder: &str, each: usize) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared {
            acknowledged: AtomicU64::new(0),
            failed: AtomicBool::new(false),
            victim: AtomicUsize::new(NO_VICTIM),
            stopped: AtomicBool::new(false),
        });
        let mut threads = Vec::new();
        for (node, mount) in mounts.iter().enumerate() {
            for number in 0..each {
                let number = node * each + number;
                let own = Path::new(folder).join(format!("writer{number}"));
                fs::create_dir_all(mount.join(&own)).with_context(|| format!("cannot create {}", own.display()))?;
                let mut writer = Writer::new(mount.clone(), own, number as u64, Arc::clone(&shared));
                let run = move || {
                    let may_fail = |shared: &Shared| shared.victim.load(Ordering::SeqCst) == node;
                    let error = writer.run().err().filter(|_| !may_fail(&writer.shared));
                    if error.is_some() {
                        writer.shared.failed.store(true, Ordering::SeqCst);
                    }
                    (writer.acknowledged(), error)
                };
                threads.push(std::thread::Builder::new().name(format!("writer{number}")).spawn(run)?);
            }
        }
        Ok(Self { shared, threads })
    }

    /// How many writes were acknowledged so far.
    pub(super) fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.load(Ordering::SeqCst)
    }

    /// Whether a writer has failed on a node other than the victim.
    pub(super) fn has_failed(&self) -> bool {
        self.shared.failed.load(Ordering::SeqCst)
    }

    /// Makes errors on node `victim` expected. Call this before killing the node.
    pub(super) fn expect_failures(&self, victim: usize) {
        self.shared.victim.store(victim, Ordering::SeqCst);
    }

    /// Stops the writers, and returns their acknowledged writes.
    pub(super) fn finish(self) -> anyhow::Result<Acknowledged> {
        self.shared.stopped.store(true, Ordering::SeqCst);
        let mut all = Acknowledged::default();
        let results: Vec<_> = self.threads.into_iter().map(|thread| thread.join()).collect();
        for result in results {
            let Ok((acknowledged, error)) = result else { bail!("a writer thread panicked") };
            if let Some(error) = error {
                return Err(error.context("a write failed on a node that was not killed"));
            }
            all.files.extend(acknowledged.files);
            all.logs.extend(acknowledged.logs);
        }
        Ok(all)
    }
}

/// One writer.
struct Writer {
    /// The mount point of the writer's node.
    mount: PathBuf,
    /// The writer's directory, relative to `mount`.
    dir: PathBuf,
    random: SplitMix64,
    shared: Arc<Shared>,
    files: Vec<(PathBuf, u64, usize)>,
    lines: u64,
    bytes: usize,
}

impl Writer {
    fn new(mount: PathBuf, dir: PathBuf, number: u64, shared: Arc<Shared>) -> Self {
        Self { mount, dir, random: SplitMix64::seed_from_u64(number), shared, files: Vec::new(), lines: 0, bytes: 0 }
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// Writes until an operation fails or `stopped` is set.
    fn run(&mut self) -> anyhow::Result<()> {
        let mut log = File::create(self.mount.join(self.log_path())).context("cannot create a log file")?;
        for number in 0_u64.. {
            if self.shared.stopped.load(Ordering::SeqCst) {
                break;
            }
            match content::below(&mut self.random, 4) {
                0 => self.append(&mut log)?,
                _ if self.bytes > WRITER_BYTES_MAX => self.append(&mut log)?,
                1 => self.replace(number)?,
                _ => self.create(number)?,
            }
            self.shared.acknowledged.fetch_add(1, Ordering::SeqCst);
        }
        Ok(())
    }

    /// Adds a line to the log.
    fn append(&mut self, log: &mut File) -> anyhow::Result<()> {
        log.write_all(line(self.lines).as_bytes())
            .and_then(|()| log.sync_data())
            .context("cannot append to a log file")?;
        self.lines += 1;
        Ok(())
    }

    /// Creates a file and syncs it.
    fn create(&mut self, number: u64) -> anyhow::Result<()> {
        let path = self.dir.join(format!("file{number}"));
        let (seed, len) = self.some_content();
        write_synced(&self.mount.join(&path), seed, len).with_context(|| format!("cannot write {}", path.display()))?;
        self.files.push((path, seed, len));
        Ok(())
    }

    /// Replaces a file atomically, by renaming a synced temporary file over it.
    fn replace(&mut self, number: u64) -> anyhow::Result<()> {
        let path = self.dir.join(format!("file{number}"));
        let full = self.mount.join(&path);
        let dir = self.mount.join(&self.dir);
        let temporary = dir.join("temporary");
        fs::write(&full, "old").with_context(|| format!("cannot write {}", path.display()))?;
        let (seed, len) = self.some_content();
        write_synced(&temporary, seed, len).context("cannot write a temporary file")?;
        fs::rename(&temporary, &full).with_context(|| format!("cannot rename to {}", path.display()))?;
        File::open(&dir).and_then(|dir| dir.sync_all()).context("cannot fsync a directory")?;
        self.files.push((path, seed, len));
        Ok(())
    }

    fn some_content(&mut self) -> (u64, usize) {
        let len = content::below(&mut self.random, FILE_BYTES_MAX);
        self.bytes += len;
        (self.random.next_u64(), len)
    }

    fn acknowledged(&mut self) -> Acknowledged {
        let logs = if self.lines == 0 { Vec::new() } else { vec![(self.log_path(), self.lines)] };
        Acknowledged { files: std::mem::take(&mut self.files), logs }
    }
}

fn write_synced(path: &Path, seed: u64, len: usize) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(&content::bytes(seed, len))?;
    file.sync_all()
}

fn line(number: u64) -> String {
    format!("line {number}\n")
}

impl Acknowledged {
    /// How many writes were acknowledged.
    pub(super) fn writes(&self) -> u64 {
        self.files.len() as u64 + self.logs.iter().map(|(_, lines)| lines).sum::<u64>()
    }

    /// Verifies that all acknowledged writes are visible under the mount point `mount`.
    pub(super) fn check(&self, mount: &Path) -> anyhow::Result<VerifiedWrites> {
        let mut bytes = 0;
        for (path, seed, len) in &self.files {
            let found = fs::read(mount.join(path))
                .with_context(|| format!("cannot read {}, which fsync acknowledged", path.display()))?;
            if found != content::bytes(*seed, *len) {
                bail!("{} differs from the content that fsync acknowledged", path.display());
            }
            bytes += found.len() as u64;
        }
        for (path, lines) in &self.logs {
            let found = fs::read(mount.join(path))
                .with_context(|| format!("cannot read {}, which fsync acknowledged", path.display()))?;
            let wanted: String = (0..*lines).map(line).collect();
            // Data after the last acknowledged line may or may not have survived.
            if !found.starts_with(wanted.as_bytes()) {
                bail!("{} does not begin with the {lines} lines that were acknowledged", path.display());
            }
            bytes += wanted.len() as u64;
        }
        Ok(VerifiedWrites { writes: self.writes(), bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acknowledged_writes_verify_until_a_file_is_modified() {
        let dir = std::env::temp_dir().join(format!("lunfs-demo-writers-{}", std::process::id()));
        let load = Load::start(&[dir.clone(), dir.clone()], "load", 1).unwrap();
        while load.acknowledged() < 20 {
            assert!(!load.has_failed());
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        assert!(!load.has_failed());
        let acknowledged = load.finish().unwrap();
        assert_eq!(acknowledged.check(&dir).unwrap().writes, acknowledged.writes());

        let victim = dir.join(&acknowledged.files.iter().find(|(_, _, len)| *len > 0).unwrap().0);
        let mut bytes = fs::read(&victim).unwrap();
        bytes[0] ^= 1;
        fs::write(&victim, bytes).unwrap();
        assert!(acknowledged.check(&dir).is_err());
        fs::remove_file(&victim).unwrap();
        assert!(acknowledged.check(&dir).is_err());
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn only_the_node_that_is_killed_may_fail() {
        let dir = std::env::temp_dir().join(format!("lunfs-demo-victim-{}", std::process::id()));
        for (victim, is_fine) in [(0, true), (1, false)] {
            let mounts = [dir.join("gone"), dir.join("stays")];
            let load = Load::start(&mounts, "load", 1).unwrap();
            load.expect_failures(victim);
            while load.acknowledged() < 20 {
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
            // Renaming the directory makes the first writer fail.
            fs::rename(&mounts[0], dir.join("away")).unwrap();
            while load.threads.iter().all(|thread| !thread.is_finished()) {
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
            assert_eq!(load.finish().is_ok(), is_fine);
            fs::remove_dir_all(&dir).unwrap();
        }
    }
}
