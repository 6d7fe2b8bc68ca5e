//! Generates a workload from a seed, and runs it on a recording disk.

use std::sync::Arc;

use fs_core::error::FsError;
use fs_core::fs::{Fs, MountOptions};
use fs_core::quota::{self, QuotaId, SetQuota};
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::Capabilities;
use parking_lot::Mutex;
use posix_model::errno::{EDQUOT, ENOSPC, EOPNOTSUPP};
use posix_model::flags::Flags;
use posix_model::generate::{Favourite, Generator, Profile};
use posix_model::op::{Allocation, Answer, GROUPS, Kind, Op, Outcome, Path, Step, Target, USERS, listing};
use posix_model::tree::{Id, Surface, Tree};
use test_kit::Rng;

use super::clock::Clock;
use super::disk::{Disk, Image, Log};
use super::history::History;
use super::run::{ROOT, Runner, outcomes_match};
use super::{oracle, volume};

/// Permissions of the directories that workers work in.
pub(crate) const WORKER_MODE: u32 = 0o755;

/// Biases the generated workloads towards certain operations.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Focus {
    pub(crate) favourites: &'static [Favourite],
    pub(crate) flags: Flags,
    pub(crate) admin_permille: u64,
    /// Whether every plan, or none, has `Plan::extends_eof`.
    pub(crate) extends_eof: bool,
    /// The first operations of each worker, given the block size in bytes.
    pub(crate) opening: fn(u64) -> Vec<Op>,
}

/// Bounds on the volumes and workloads that are generated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// Some volumes are made by mkfs.gfs2.
    pub(crate) foreign: bool,
    /// Only the first part of each journal is used, so that the log wraps and fills often.
    pub(crate) short_journals: bool,
    /// Bounds the random number of steps of all workers together.
    pub(crate) steps: u64,
    pub(crate) focus: Option<Focus>,
}

/// The options of every mount of a volume, during the workload and after it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options {
    pub(crate) quota: quota::QuotaMode,
    /// Freed blocks are discarded.
    discard: bool,
}

/// A workload, with its volume and mount options. The same plan always gives the same recording.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) block_bytes: u32,
    /// Made by mkfs.gfs2, so without checksums.
    foreign: bool,
    /// The number of journal blocks that are used; `None` for all.
    journal_blocks: Option<u32>,
    /// Blocks from the start of the log to the end of the journal.
    before_end: u64,
    /// The approximate number of free blocks; `None` if space is ample.
    free_blocks: Option<u64>,
    cache_bytes: u64,
    pub(crate) options: Options,
    /// Quota limits of some users and groups, in blocks. Empty unless quotas are enforced.
    quota_limits: Vec<(QuotaId, u64)>,
    /// How many steps in a thousand are followed by an administrative operation: a trim, a quota sync or a new limit.
    admin_permille: u64,
    /// Steps between two background commits; `None` if no background task runs.
    interval: Option<u64>,
    unmounts: bool,
    /// How many steps in a thousand run before a first power cut. The rest runs on the image that this cut leaves.
    first_mount_permille: usize,
    /// The first power cut interrupts an append, and the next mount extends the file again at once.
    extends_eof: bool,
    /// The steps of each worker.
    pub(crate) workers: Vec<Vec<Step>>,
}

impl Plan {
    pub(crate) fn new(seed: u64, within: Limits) -> Self {
        let mut rng = Rng::new(seed);
        let block_bytes = *rng.pick(&[512, 1024, 2048, 4096]);
        let most = *rng.pick(&[20, 60, 200]);
        let free_blocks = rng.chance(25).then(|| 4 + rng.below(most));
        let quota =
            *rng.pick(&[quota::QuotaMode::Off, quota::QuotaMode::Account, quota::QuotaMode::On, quota::QuotaMode::On]);
        let options = Options { quota, discard: rng.chance(40) };
        let quota_limits = if quota.enforces() { quota_limits(&mut rng) } else { Vec::new() };
        let first_mount_permille = if within.short_journals { 0 } else { *rng.pick(&[0, 0, 300, 700]) };
        let extends_eof =
            within.focus.map_or_else(|| first_mount_permille > 0 && rng.chance(30), |focus| focus.extends_eof);
        // The steps of `eof_extension_steps` need free space.
        let free_blocks = free_blocks.filter(|_| !extends_eof);
        let count = 1 + rng.below(3) as usize;
        let steps = (20 + rng.below(within.steps)) as usize / count;
        let profile = Profile {
            block_bytes: u64::from(block_bytes),
            file_bytes_max: (60 * u64::from(block_bytes)).min(100 << 10),
            write_bytes_max: *rng.pick(&[3, 10, 40]) * u64::from(block_bytes),
            xattr_bytes_max: u64::from(block_bytes) * *rng.pick(&[1, 3]),
            users: true,
            syncs: *rng.pick(&[0, 1, 4, 10, 25]),
            names_max: *rng.pick(&[8, 25, 60]),
            single_blocks: free_blocks.is_some() || !quota_limits.is_empty(),
            flags: within.focus.map_or(Flags::ALL, |focus| focus.flags),
            favourites: within.focus.map_or(&[], |focus| focus.favourites),
        };
        let worker = |rng: &mut Rng| {
            let mut tree = Tree::new(Surface::Filesystem, WORKER_MODE);
            // A write of several blocks could be cut short where space is limited, which the model does not allow.
            let focus = within.focus.filter(|_| !profile.single_blocks);
            let opening = focus.into_iter().flat_map(|focus| (focus.opening)(profile.block_bytes));
            let mut all: Vec<Step> = opening.map(|op| Step { user: 0, op }).collect();
            for step in &all {
                tree.apply(step).unwrap();
            }
            all.extend(Generator::new(profile.clone(), rng.fork()).steps(&mut tree, steps));
            all
        };
        Self {
            seed,
            block_bytes,
            foreign: within.foreign && rng.chance(15),
            journal_blocks: within.short_journals.then(|| *rng.pick(&[48, 64, 96, 200])),
            before_end: *rng.pick(&[2, 20, 70, 300, 1000]),
            free_blocks,
            cache_bytes: *rng.pick(&[1, 1 << 20, 16 << 20]),
            options,
            quota_limits,
            admin_permille: (*rng.pick(&[0, 10, 30])).max(within.focus.map_or(0, |focus| focus.admin_permille)),
            interval: rng.chance(65).then(|| 3 + rng.below(60)),
            unmounts: rng.chance(50),
            workers: (0..count).map(|_| worker(&mut rng)).collect(),
            first_mount_permille: if extends_eof { first_mount_permille.max(300) } else { first_mount_permille },
            extends_eof,
        }
    }

    /// Describes the plan for a failure report.
    pub(crate) fn describe(&self) -> String {
        let mut text = format!(
            "seed {}: blocks of {} bytes, by {}, journal of {} blocks, log {} blocks before its end, free blocks: {}, cache of {} \
             bytes, background: {}, unmounts: {}, quotas {:?}, limits {:?}, discard: {}, chores: {}, \
             a power cut after {} of 1000 steps, while a file is made longer: {}\n",
            self.seed,
            self.block_bytes,
            if self.foreign { "mkfs.gfs2" } else { "mkfs" },
            self.journal_blocks.map_or_else(|| "all its".to_owned(), |blocks| blocks.to_string()),
            self.before_end,
            self.free_blocks.map_or_else(|| "enough".to_owned(), |free| free.to_string()),
            self.cache_bytes,
            self.interval.map_or_else(|| "none".to_owned(), |steps| format!("every {steps} steps")),
            self.unmounts,
            self.options.quota,
            self.quota_limits,
            self.options.discard,
            self.admin_permille,
            self.first_mount_permille,
            self.extends_eof
        );
        for (number, steps) in self.workers.iter().enumerate() {
            text += &format!("  worker {number}:\n{}", listing(steps));
        }
        text
    }

    /// Whether a step may fail with ENOSPC.
    const fn is_full(&self) -> bool {
        self.free_blocks.is_some()
    }

    /// Whether the first power cut falls near the end of the recording.
    pub(crate) const fn cuts_late(&self) -> bool {
        self.extends_eof
    }

    /// Whether the journal is shorter than that of any real volume, so that a single operation may not fit into it.
    pub(crate) const fn is_short(&self) -> bool {
        self.journal_blocks.is_some()
    }

    /// Steps of all workers.
    pub(crate) fn steps(&self) -> usize {
        self.workers.iter().map(Vec::len).sum()
    }
}

/// Draws quota limits for some users and a group.
fn quota_limits(rng: &mut Rng) -> Vec<(QuotaId, u64)> {
    let mut quota_limits = Vec::new();
    for user in USERS.iter().filter(|user| !user.is_root()) {
        if rng.chance(70) {
            quota_limits.push((QuotaId::user(user.uid), quota_limit(rng)));
        }
    }
    if rng.chance(40) {
        quota_limits.push((QuotaId::group(*rng.pick(&GROUPS[1..])), quota_limit(rng)));
    }
    quota_limits
}

fn quota_limit(rng: &mut Rng) -> u64 {
    let most = *rng.pick(&[6, 20, 60]);
    2 + rng.below(most)
}

/// Mounts a disk.
pub(crate) async fn mount(
    disk: &Disk,
    options: Options,
    cache_bytes: u64,
    clock: Arc<Clock>,
) -> Result<Arc<Fs>, FsError> {
    let Options { quota, discard } = options;
    let options = MountOptions { cache_bytes, quota, discard, ..MountOptions::default() };
    Fs::mount(Arc::new(disk.clone()), options, clock).await
}

/// The numbers of steps that ENOSPC or EDQUOT failed or cut short.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct RefusalCounts {
    pub(crate) by_space: u64,
    pub(crate) by_quota: u64,
}

/// The tree after a step that lacked space, and therefore failed or copied only a part. `None` if a lack of space
/// cannot explain the result.
pub(crate) fn tree_after_refusal(before: &Tree, step: &Step, expected: &Outcome, found: &Outcome) -> Option<Tree> {
    let mut tree = before.clone();
    match (&step.op, expected, found) {
        (_, Ok(_), Err(ENOSPC | EDQUOT | EOPNOTSUPP)) => {}
        (Op::Copy { from, to, .. }, Ok(Answer::Wrote(all)), Ok(Answer::Wrote(done))) if done < all && *done > 0 => {
            let op = Op::Copy { from: from.clone(), to: to.clone(), len: *done as u64 };
            tree.apply(&Step { op, ..step.clone() }).ok()?;
        }
        _ => return None,
    }
    Some(tree)
}

/// The record of one run of a workload.
pub(crate) struct Recording {
    /// The disk before the mount.
    pub(crate) base: Image,
    pub(crate) log: Log,
    /// The workers' directories.
    pub(crate) roots: Vec<InodeNo>,
    pub(crate) histories: Vec<History>,
    /// The steps that lacked space on the volume or within a quota.
    pub(crate) refused: RefusalCounts,
}

/// The last steps before a power cut and the first steps after it, which exercise stale data beyond EOF.
///
/// The cut can leave the data of an append on the disk without the larger size. Afterwards, a write that ends exactly
/// at the old EOF zeroes the rest of its block in memory only, and a write at a higher offset extends the file.
fn eof_extension_steps(block_bytes: u64) -> (Vec<Step>, Vec<Step>) {
    let named = |name: &str| Path(vec![name.to_owned()]);
    let file = || Target::Named(named("longer"));
    let (size, allocated) = (block_bytes + block_bytes / 4, 16 * block_bytes);
    let write =
        |at: u64, len: u64, tag| Op::Write { target: file(), at: Some(at), len: len as usize, tag, sync: false };
    let create = |name| Op::Create { path: named(name), kind: Kind::File, mode: 0o644, rdev: (0, 0) };
    let steps = |ops: Vec<Op>| ops.into_iter().map(|op| Step { user: 0, op }).collect();
    let before = vec![
        create("longer"),
        write(0, size, 1),
        Op::Allocate { target: file(), how: Allocation::Blocks { keep_size: true }, at: 0, len: allocated },
        Op::Fsync { target: file() },
        write(size, allocated - size, 2),
        Op::Fsync { target: file() },
    ];
    let after = vec![
        write(size - 10, 10, 3),
        write(allocated, 3, 4),
        create("another"),
        Op::Fsync { target: Target::Named(named("another")) },
    ];
    (steps(before), steps(after))
}

/// A clean volume with the workers' directories.
async fn prepare(plan: &Plan) -> Result<(Image, Vec<InodeNo>), FsError> {
    let image = if plan.foreign {
        volume::make_by_gfs2(plan.block_bytes)
    } else {
        volume::make(plan.block_bytes, plan.seed, plan.before_end, plan.journal_blocks).await
    };
    let disk = Disk::plain(image);
    let fs = mount(&disk, plan.options, 8 << 20, Arc::new(Clock::new(1))).await?;
    let mut roots = Vec::new();
    for worker in 0..plan.workers.len() {
        let name = format!("worker {worker}");
        let attr = fs.mkdir(fs.root(), name.as_bytes(), WORKER_MODE, ROOT).await?;
        roots.push(attr.ino);
    }
    for (id, blocks) in &plan.quota_limits {
        fs.set_quota(*id, &SetQuota { limit_blocks: Some(*blocks), ..SetQuota::default() }).await?;
    }
    if let Some(free) = plan.free_blocks {
        fill(&fs, free).await?;
    }
    fs.unmount().await?;
    Ok((disk.image(), roots))
}

/// Fills the volume until about `free` blocks are left.
async fn fill(fs: &Fs, free: u64) -> Result<(), FsError> {
    let ino = fs.mknod(fs.root(), b"ballast", Kind::File.bits() | 0o600, (0, 0), ROOT).await?.ino;
    let mut offset = 0;
    loop {
        let statfs = fs.statfs().await?;
        let left = statfs.blocks_free.saturating_sub(free) * u64::from(statfs.block_size_bytes);
        // Leaves space for indirect blocks.
        let len = (left - left / 32).min(1 << 20);
        if len < 4 * u64::from(statfs.block_size_bytes) {
            return Ok(());
        }
        fs.write(ino, offset, vec![7; len as usize], Default::default(), ROOT).await?;
        offset += len;
    }
}

/// Runs and records the workload. The error describes a wrong result of the filesystem.
pub(crate) async fn record(plan: &Plan) -> Result<Recording, String> {
    fs_core::mutants::shorten_journals(plan.journal_blocks);
    fs_core::mutants::summarize_all(plan.seed.is_multiple_of(3));
    let (base, roots) = prepare(plan).await.map_err(|error| format!("preparing the volume: {error}"))?;
    let mut rng = Rng::new(plan.seed ^ 0x5eed);
    let (mut first, mut rest) = (Vec::new(), Vec::new());
    for steps in &plan.workers {
        let (before, after) = steps.split_at(steps.len() * plan.first_mount_permille / 1000);
        let (last, next) =
            if plan.extends_eof { eof_extension_steps(u64::from(plan.block_bytes)) } else { Default::default() };
        first.push([before, &last].concat());
        rest.push([&next, after].concat());
    }
    let new = roots.iter().map(|_| Tree::new(Surface::Filesystem, WORKER_MODE)).collect();
    if plan.first_mount_permille == 0 {
        return record_mount(plan, base, roots, new, rest, plan.unmounts, &mut rng).await;
    }
    let recording = record_mount(plan, base, roots, new, first, false, &mut rng).await?;
    let (image, trees) = oracle::cut_once(plan, &recording, &mut rng)
        .await
        .map_err(|reason| format!("after a first power cut: {reason}"))?;
    record_mount(plan, image, recording.roots, trees, rest, plan.unmounts, &mut rng).await
}

/// Mounts `base` and records one run, in which each worker executes its `steps`, starting from its tree in `trees`.
async fn record_mount(
    plan: &Plan,
    base: Image,
    roots: Vec<InodeNo>,
    trees: Vec<Tree>,
    steps: Vec<Vec<Step>>,
    unmounts: bool,
    rng: &mut Rng,
) -> Result<Recording, String> {
    let disk = Disk::recording(base.clone(), rng.fork());
    let clock = Arc::new(Clock::new(plan.interval.unwrap_or(u64::MAX / 2)));
    let fs = mount(&disk, plan.options, plan.cache_bytes, Arc::clone(&clock))
        .await
        .map_err(|error| format!("mounting: {error}"))?;
    let background = plan.interval.map(|_| tokio::spawn(Arc::clone(&fs).background()));

    let histories: Vec<_> = trees.into_iter().map(History::new).collect();
    let histories = Arc::new(Mutex::new(histories));
    let refused = Arc::new(Mutex::new(RefusalCounts::default()));
    let workers: Vec<_> = steps
        .into_iter()
        .enumerate()
        .map(|(number, steps)| {
            let worker = Worker {
                number,
                steps,
                runner: Runner::new(Arc::clone(&fs), roots[number]),
                disk: disk.clone(),
                clock: Arc::clone(&clock),
                histories: Arc::clone(&histories),
                refused: Arc::clone(&refused),
                full: plan.is_full(),
                is_short: plan.is_short(),
                quota_limits: plan.quota_limits.clone(),
                admin_permille: plan.admin_permille,
                options: plan.options,
                rng: rng.fork(),
            };
            tokio::spawn(worker.work())
        })
        .collect();
    let mut result = Ok(());
    for worker in workers {
        let done = worker.await.map_err(|error| format!("a worker has panicked: {error}"));
        result = result.and(done.and_then(|done| done));
    }
    result?;
    if unmounts {
        fs.unmount().await.map_err(|error| format!("unmounting: {error}"))?;
        let position = disk.position();
        histories.lock().iter_mut().for_each(|history| history.all_durable(position));
    }
    if let Some(error) = fs.withdrawn() {
        return Err(format!("the node has withdrawn: {error}"));
    }
    let log = disk.take_log();
    if let Some(background) = background {
        // The task may be in the middle of its work. The log has been taken, so the abort does not affect it.
        background.abort();
        let _ = background.await;
    }
    drop(fs);
    let mut histories = std::mem::take(&mut *histories.lock());
    histories.iter_mut().for_each(History::finish);
    let refused = *refused.lock();
    Ok(Recording { base, log, roots, histories, refused })
}

/// A task that executes steps in its own directory, and records them in its history.
struct Worker {
    number: usize,
    steps: Vec<Step>,
    runner: Runner,
    disk: Disk,
    clock: Arc<Clock>,
    histories: Arc<Mutex<Vec<History>>>,
    refused: Arc<Mutex<RefusalCounts>>,
    full: bool,
    /// See [`Plan::is_short`].
    is_short: bool,
    quota_limits: Vec<(QuotaId, u64)>,
    admin_permille: u64,
    options: Options,
    rng: Rng,
}

impl Worker {
    async fn work(mut self) -> Result<(), String> {
        for (number, step) in std::mem::take(&mut self.steps).into_iter().enumerate() {
            let done = self.step(&step).await;
            done.map_err(|reason| format!("worker {}, step {number}, {step}: {reason}", self.number))?;
            self.clock.step();
            if self.rng.below(1000) < self.admin_permille {
                self.run_admin_operation()
                    .await
                    .map_err(|error| format!("after step {number}, work on the volume: {error}"))?;
            }
            if self.rng.chance(20) {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Runs a random administrative operation, which changes no tree.
    async fn run_admin_operation(&mut self) -> Result<(), FsError> {
        let fs = self.runner.fs();
        match self.rng.below(4) {
            0 if self.options.quota.accounts() => fs.sync_quotas().await,
            1 if !self.quota_limits.is_empty() => {
                let id = self.rng.pick(&self.quota_limits).0;
                let change = SetQuota { limit_blocks: Some(quota_limit(&mut self.rng)), ..SetQuota::default() };
                match fs.set_quota(id, &change).await {
                    Err(FsError::NoSpace) if self.full => Ok(()),
                    result => result.map(drop),
                }
            }
            _ => {
                let (start, most) = (self.rng.below(20 << 20), *self.rng.pick(&[64 << 10, 1 << 20, 6 << 20]));
                let (len, min) = (self.rng.below(most).max(4096), *self.rng.pick(&[0, 4096, 65_536]));
                fs.trim(start, len, min, Capabilities::ALL, &|| true).await.map(drop)
            }
        }
    }

    /// Whether the plan permits this result as a lack of space: on the volume, within a quota or in the journal.
    fn may_lack_space(&self, found: &Outcome) -> bool {
        match found {
            Err(ENOSPC) => self.full,
            Err(EDQUOT) => !self.quota_limits.is_empty(),
            Err(EOPNOTSUPP) => self.is_short,
            _ => self.full || !self.quota_limits.is_empty(),
        }
    }

    async fn step(&mut self, step: &Step) -> Result<(), String> {
        let (mut tree, steps_done) = {
            let histories = self.histories.lock();
            let steps_done: Vec<usize> = histories.iter().map(History::done).collect();
            (histories[self.number].tree().clone(), steps_done)
        };
        let synced = match &step.op {
            Op::Fsync { target } | Op::Write { target, sync: true, .. } => tree.find(target).ok(),
            _ => None,
        };
        let partial_file = match &step.op {
            Op::Copy { to, .. } => tree.find(&to.target).ok(),
            // With a short journal, an fallocate takes several transactions.
            Op::Allocate { target, .. } if fs_core::mutants::journal_blocks().is_some() => tree.find(target).ok(),
            _ => None,
        };
        let before = tree.clone();
        let synchronous = synchronous(&before, &step.op);
        let expected = tree.apply(step);
        self.histories.lock()[self.number].begin(tree.clone(), partial_file, self.disk.position());
        let found = self.runner.run(step).await.map_err(|error| error.to_string())?;
        let position = self.disk.position();
        let mut histories = self.histories.lock();
        if outcomes_match(&expected, &found) {
            histories[self.number].end(position);
        } else if let Some(tree) =
            tree_after_refusal(&before, step, &expected, &found).filter(|_| self.may_lack_space(&found))
        {
            let mut refused = self.refused.lock();
            let count = if found == Err(EDQUOT) { &mut refused.by_quota } else { &mut refused.by_space };
            *count += 1;
            histories[self.number].end_as(tree, position);
            if found.is_err() {
                return Ok(());
            }
        } else {
            return Err(format!("answered {found:?} instead of {expected:?}"));
        }
        if found.is_err() {
            return Ok(());
        }
        if step.op == Op::Sync {
            for (history, done) in histories.iter_mut().zip(steps_done) {
                history.synced(done, position);
            }
        }
        let history = &mut histories[self.number];
        if let Some(id) = synced {
            history.fsynced(id, position);
        }
        for id in synchronous {
            history.changed_synchronously(id, position);
        }
        Ok(())
    }
}

/// The inodes with the `SYNC` flag whose changes by `op` are durable when it returns: the content of a file, or the
/// entries of a directory.
fn synchronous(tree: &Tree, op: &Op) -> Vec<Id> {
    let parent = |path: &Path| {
        let parents = path.0.split_last().map_or(&[][..], |(_, parents)| parents);
        Target::Named(Path(parents.to_vec()))
    };
    let targets = match op {
        Op::Write { target, .. } | Op::Truncate { target, .. } | Op::Allocate { target, .. } => vec![target.clone()],
        Op::Copy { to, .. } => vec![to.target.clone()],
        Op::Create { path, .. }
        | Op::Mkdir { path, .. }
        | Op::Symlink { path, .. }
        | Op::Unlink { path }
        | Op::Rmdir { path }
        | Op::Link { to: path, .. } => vec![parent(path)],
        Op::Rename { from, to, .. } => vec![parent(from), parent(to)],
        _ => Vec::new(),
    };
    let ids = targets.iter().filter_map(|target| tree.find(target).ok());
    ids.filter(|id| tree.inode(*id).flags.has(Flags::SYNC)).collect()
}
