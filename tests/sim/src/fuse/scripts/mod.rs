//! Scripted runs on two mounts, for witnesses of mutants, rules that the oracle does not follow, and races that random
//! programs rarely reach.

mod attributes;
mod failures;
mod names;
mod pages;
mod progress;
mod sizes;
mod watches;

use std::sync::Arc;

use cluster::times::Lease;
use fs_core::fs::Fs;
use fs_core::types::addr::InodeNo;
use fs_core::types::attr::{Caller, SetAttr};
use fuse::Errno;
use tokio::sync::oneshot;

use super::daemon::Daemon;
use super::kernel::{Inode, Kernel, Thread};
use super::{Backports, Focus, Generation, Setup, draw, layout};
use crate::executor::{MS, SECOND};
use crate::process::Process;
use crate::simulation::{Fencing, Plan, Scenario, Simulation};

const USER: u32 = 1000;

/// The rule that a run checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Script {
    /// Cached attributes show a peer's change.
    Chown,
    /// A mapping shows a local direct write, and a peer's write.
    Overwrite,
    /// A page that a local write has filled shows a peer's write.
    Rewrite,
    /// A direct read and a peer see the stores to a page that was first cached read-only.
    Store,
    /// A name that is cached as absent shows a peer's new file.
    Create,
    /// A name that a local rename has cached shows a peer's rename.
    Rename,
    /// A name that was cached under an earlier daemon shows a peer's unlink.
    Inherit,
    /// A cached listing shows a peer's new file, although the directory's mtime is restored.
    Listing,
    /// A write survives a crash after a peer's fsync(2).
    Fsync,
    /// A page can be written back while the write that has filled it is in flight.
    EarlyWriteback,
    /// A mapping shows a write whose page was invalidated and read again while the write was in flight.
    Refill,
    /// touch(1) works on an append-only file.
    Touch,
    /// A write by a user outside the group clears the setgid bit.
    Setgid,
    /// A user cannot unlink the file with which a peer has just replaced that user's own in a sticky directory.
    Sticky,
    /// The mtime of a store survives a crash after msync(2).
    Mtime,
    /// An unlink that holds the directory while a peer removes a cached name does not wait for a timeout.
    Stall,
    /// A blocked barrier expires the name of an open file that a peer has renamed, and leaves that file's attributes.
    OpenName,
    /// A revalidation that the kernel applies late does not renew a name that a blocked barrier has expired.
    LateRenewal,
    /// The kernel of a killed daemon has no attributes left when a peer on its host takes over.
    Kill,
    /// An open obeys a local chmod that a peer has seen and that the kernel has yet to apply.
    Chmod,
    /// A write keeps its data while another thread learns of a peer's truncation.
    Truncation,
    /// A mapping keeps a peer's append through a writeback.
    Append,
    /// An extending write keeps its data through a writeback of the last page.
    Extension,
    /// An open file's attributes expire within the lease, and a closed file's do not.
    Pause,
    /// A lookup that waits for a rename does not find the source that a peer has just replaced.
    Move,
    /// A node without disk and network has no mapped page left when a peer takes over.
    Blackout,
    /// A store is kept, or its loss reported, if the guardian fails a write to its page and a thread then reads that.
    FailedWrite,
    /// A peer's append survives a store and a later change of the mtime.
    Gap,
    /// A peer's append survives a store during a local truncation to a larger size.
    GapBesideResize,
    /// A store of zeroes over a peer's append, during such a truncation, reaches the file.
    ZeroesBesideResize,
    /// An extending write keeps its data through a writeback between its reply and its return.
    LateExtension,
    /// A page fault succeeds after a peer's truncation, while a local one is in progress.
    FaultBesideResize,
    /// One node wins a rename over a name whose cached file a peer has removed. The file has a second link.
    Replace,
    /// One node wins a rename although the other's daemon is replaced between its lookups.
    RenameAcrossDaemons,
    /// One node wins a rename although the other has long lost the file's glock, and has only its name cached.
    RenameIdleFile,
    /// The same, with a name that the previous daemon has given to the kernel.
    RenameInheritedName,
    /// No daemon continues after a rollback of the disk that falls just before the write of a heartbeat.
    Rollback,
    /// An extending write keeps its data through a writeback that zeroes it early, and is sent after its return.
    SlowWriteback,
    /// An extending write keeps its data through a writeback of a page that was read between two writers.
    ExtensionOfInheritedPage,
    /// A splice of zeroes succeeds after each kind of writeback of its page, and after a peer's truncation.
    SplicedZeroes,
    /// A splice keeps its data if another thread learns of a peer's truncation.
    SpliceBesideTruncation,
    /// A splice keeps its data or fails beside a writeback of the last page.
    SpliceBesideWriteback,
    /// Beside cached writes that keep their page locked, a freeze ends, and a peer can read the frozen file.
    FreezeBesideWrites,
    /// A peer can read a frozen file, although a write that the freeze has waited for has given a mapping its page.
    FreezeBesideStore,
    /// One node at a time holds a token that both take and return by rename. The file has a second link.
    LinkedToken,
    /// One thread stores zeroes over its own append, on a machine so busy that probes are slow.
    ZeroesBesideSlowProbes,
    /// A read(2) that a peer's truncation overtakes finds EOF, although a local write is extending the file.
    ReadBesideExtension,
    /// A cached read shows no zeroes if a local append overtakes a thread that applies a peer's append.
    AppendBesideRefresh,
    /// The same if an fstat(2) overtakes a lookup, after the peer's next append.
    RefreshBesideLookup,
    /// A reader that loses each of its pages to an invalidation does not hold up a peer's write.
    WritesBesideRefaults,
    /// A read(2) that a peer's truncation overtakes finds EOF, although a local resize waits for that peer's write.
    ReadBesideWaitingResize,
    /// The same if the kernel applies the reply to that resize late.
    ReadBesideAppliedResize,
    /// A peer unlinks a file in the root without a stall, while a READ of that file probes its size.
    UnlinkBesideProbe,
    /// A peer's write does not wait for a READ whose probe is stuck.
    WriteBesideStuckProbe,
    /// A peer can read a frozen file, although a page fault arrives while a write is invalidating its refilled page.
    FreezeBesideRefill,
    /// `i_size` is right when a peer's append or truncation returns, also after an open without the glock.
    Follow,
    /// The same after the local daemon was replaced.
    FollowAcrossOwnRestart,
    /// The same after the peer's daemon was replaced.
    FollowAcrossPeerRestart,
    /// `i_size` is right again when recovery has undone a peer's append.
    FollowAcrossLostAppend,
    /// Two nodes truncate a file at once, and both kernels have its size afterwards.
    TwoTruncations,
    /// An append between the lowering of `i_size` and a peer's truncation follows that truncation.
    AppendBesideTruncation,
    /// A truncation waits for the write that holds a peer's inode lock, and then lowers that peer's `i_size`.
    WriteBesideTruncation,
    /// An fstat(2) does not give the kernel a size from before a peer's truncation.
    StatBesideTruncation,
    /// No peer's append lands between the parts of a large one.
    SplitAppend,
    /// A reply to chmod(2) that the kernel applies late does not undo a peer's append.
    AppendBesideChmod,
    /// A reader that holds the last page gets no zeroes in place of a peer's append.
    HeldPage,
    /// The same after an fstat(2) that finds a new mtime.
    HeldPageBesideStat,
    /// A writeback does not zero the append of a peer of the previous release, which raises no size.
    UnannouncedAppend,
    /// A write with `RWF_NOAPPEND` keeps its offset.
    NoAppend,
    /// A node truncates a file that it has stored to, while a peer's append waits for the glock.
    TruncationBesideStore,
    /// A direct read and a write take turns quickly beside a mapping.
    DirectReadBesideWrite,
    /// A store keeps a peer's append that a local write beyond the former size overlaps.
    GapBesideWrite,
    /// A program gets no cached result for a name that it has lost, although a peer has made the same change.
    LostName,
    /// No ESTALE makes the kernel repeat a create whose file a peer has removed while no daemon ran.
    CreateAcrossDaemons,
    /// As `Blackout`, if peers evict a node as soon as its lease has ended.
    BlackoutWithoutMargin,
    /// A rename succeeds although a peer replaces its file before each attempt.
    RenameOfReplacedFile,
    /// A freeze keeps a store whose writeback a slow truncation holds back.
    FreezeBesideTruncation,
}

impl Script {
    /// All scripts.
    pub const ALL: &[Self] = &[
        Self::Chown,
        Self::Overwrite,
        Self::Rewrite,
        Self::Store,
        Self::Create,
        Self::Rename,
        Self::Inherit,
        Self::Listing,
        Self::Fsync,
        Self::EarlyWriteback,
        Self::Refill,
        Self::Touch,
        Self::Setgid,
        Self::Sticky,
        Self::Mtime,
        Self::Stall,
        Self::Kill,
        Self::Chmod,
        Self::Truncation,
        Self::Append,
        Self::Extension,
        Self::Pause,
        Self::Move,
        Self::Blackout,
        Self::FailedWrite,
        Self::Gap,
        Self::GapBesideResize,
        Self::ZeroesBesideResize,
        Self::LateExtension,
        Self::FaultBesideResize,
        Self::Replace,
        Self::RenameAcrossDaemons,
        Self::Rollback,
        Self::OpenName,
        Self::LateRenewal,
        Self::RenameIdleFile,
        Self::RenameInheritedName,
        Self::SlowWriteback,
        Self::ExtensionOfInheritedPage,
        Self::SplicedZeroes,
        Self::SpliceBesideTruncation,
        Self::SpliceBesideWriteback,
        Self::FreezeBesideWrites,
        Self::FreezeBesideStore,
        Self::LinkedToken,
        Self::ZeroesBesideSlowProbes,
        Self::ReadBesideExtension,
        Self::AppendBesideRefresh,
        Self::RefreshBesideLookup,
        Self::WritesBesideRefaults,
        Self::ReadBesideWaitingResize,
        Self::ReadBesideAppliedResize,
        Self::UnlinkBesideProbe,
        Self::WriteBesideStuckProbe,
        Self::FreezeBesideRefill,
        Self::Follow,
        Self::FollowAcrossOwnRestart,
        Self::FollowAcrossPeerRestart,
        Self::FollowAcrossLostAppend,
        Self::TwoTruncations,
        Self::AppendBesideTruncation,
        Self::WriteBesideTruncation,
        Self::StatBesideTruncation,
        Self::SplitAppend,
        Self::AppendBesideChmod,
        Self::HeldPage,
        Self::HeldPageBesideStat,
        Self::UnannouncedAppend,
        Self::NoAppend,
        Self::TruncationBesideStore,
        Self::DirectReadBesideWrite,
        Self::GapBesideWrite,
        Self::LostName,
        Self::CreateAcrossDaemons,
        Self::BlackoutWithoutMargin,
        Self::RenameOfReplacedFile,
        Self::FreezeBesideTruncation,
    ];
}

/// The kernels on which each script runs.
pub const GENERATIONS: [Generation; 3] = [Generation::WriteThrough, Generation::LateWriteback, Generation::Current];

/// Each script on each kernel, with the name of that run.
pub fn named_scripts() -> impl Iterator<Item = (String, Script, Generation)> {
    Script::ALL.iter().flat_map(|script| GENERATIONS.map(|it| (format!("script {script:?} on {it:?}"), *script, it)))
}

async fn mount(sim: &Arc<Simulation>, machine: usize, setup: &Setup) -> (Thread, Arc<Fs>) {
    let (process, (sender, mounted)) = (Process::start(sim, machine), oneshot::channel());
    let kernel = Kernel::new(&process, setup);
    Arc::clone(&process.clock).spawn(async move {
        let daemon = Daemon::start(Arc::clone(&process), Arc::clone(&kernel), None, || ()).await.unwrap();
        sender.send((kernel.new_thread(Caller::default()), Arc::clone(&daemon.fs))).ok();
        daemon.serve().await.ok();
        process.kill();
    });
    mounted.await.unwrap()
}

async fn after<T>(sim: &Simulation, milliseconds: u64, call: impl Future<Output = T>) -> T {
    sim.sleep(milliseconds * MS).await;
    call.await
}

/// Truncates a file as a node of the previous release does: without lowering any `i_size` first.
async fn truncate_unannounced(fs: &Fs, file: &Inode, size_bytes: u64) -> Result<(), Errno> {
    let (ino, change) =
        (InodeNo::new(file.node.0).unwrap(), SetAttr { size_bytes: Some(size_bytes), ..layout::UNCHANGED });
    Ok(fs.setattr(ino, &change, Caller::default()).await.map(drop)?)
}

/// Two mounts, each with a thread of root. A script returns whether its rule holds.
struct Scene {
    script: Script,
    sim: Arc<Simulation>,
    local: Thread,
    fs: Arc<Fs>,
    peer: Thread,
    peer_fs: Arc<Fs>,
    /// `f0` on the local mount.
    file: Arc<Inode>,
    /// The local thread as [`USER`].
    user: Thread,
}

async fn play(script: Script, sim: &Arc<Simulation>, setup: &Setup) -> Result<bool, Errno> {
    let ((local, fs), (peer, peer_fs)) = (mount(sim, 0, setup).await, mount(sim, 1, setup).await);
    sim.sleep(SECOND).await;
    let (file, user) = (local.walk(&[b"f0"]).await?, local.as_user(USER));
    let scene = Scene { script, sim: Arc::clone(sim), local, fs, peer, peer_fs, file, user };
    match script {
        Script::Create => names::create(scene).await,
        Script::Rename => names::rename(scene).await,
        Script::Inherit => names::inherit(scene).await,
        Script::Listing => names::listing(scene).await,
        Script::Sticky => names::sticky(scene).await,
        Script::Replace | Script::RenameAcrossDaemons => names::replace(scene).await,
        Script::RenameIdleFile | Script::RenameInheritedName => names::rename_idle_file(scene).await,
        Script::Move => names::lookup_beside_move(scene).await,
        Script::OpenName => names::open_name(scene).await,
        Script::LateRenewal => names::late_renewal(scene).await,
        Script::LinkedToken => names::linked_token(scene).await,
        Script::RenameOfReplacedFile => names::rename_replaced_file(scene).await,
        Script::Stall => names::stall(scene).await,
        Script::Chown => attributes::chown(scene).await,
        Script::Touch => attributes::touch(scene).await,
        Script::Setgid => attributes::setgid(scene).await,
        Script::Mtime => attributes::mtime(scene).await,
        Script::Chmod => attributes::chmod(scene).await,
        Script::Pause => attributes::pause(scene).await,
        Script::Overwrite => pages::overwrite(scene).await,
        Script::Rewrite => pages::rewrite(scene).await,
        Script::Store => pages::store(scene).await,
        Script::EarlyWriteback => pages::early_writeback(scene).await,
        Script::Refill => pages::refill(scene).await,
        Script::WritesBesideRefaults => pages::writes_beside_refaults(scene).await,
        Script::FreezeBesideWrites => pages::freeze_beside_writes(scene).await,
        Script::FreezeBesideStore => pages::freeze_beside_store(scene).await,
        Script::FreezeBesideRefill => progress::freeze_beside_refill(scene).await,
        Script::UnlinkBesideProbe => progress::unlink_beside_probe(scene).await,
        Script::WriteBesideStuckProbe => progress::write_beside_stuck_probe(scene).await,
        Script::Truncation => sizes::truncation(scene).await,
        Script::Append => sizes::append(scene).await,
        Script::Extension => sizes::extension(scene).await,
        Script::Gap | Script::GapBesideResize => sizes::gap(scene).await,
        Script::ZeroesBesideResize => sizes::zeroes_beside_resize(scene).await,
        Script::LateExtension => sizes::late_extension(scene).await,
        Script::SlowWriteback => sizes::slow_writeback(scene).await,
        Script::ExtensionOfInheritedPage => sizes::extension_of_inherited_page(scene).await,
        Script::SplicedZeroes => sizes::spliced_zeroes(scene).await,
        Script::SpliceBesideTruncation => sizes::splice_beside_truncation(scene).await,
        Script::SpliceBesideWriteback => sizes::splice_beside_writeback(scene).await,
        Script::ReadBesideExtension => sizes::read_beside_extension(scene).await,
        Script::ReadBesideWaitingResize => sizes::read_beside_waiting_resize(scene).await,
        Script::ReadBesideAppliedResize => sizes::read_beside_applied_resize(scene).await,
        Script::AppendBesideRefresh | Script::RefreshBesideLookup => sizes::growth_beside_refresh(scene).await,
        Script::FaultBesideResize => sizes::fault_beside_resize(scene).await,
        Script::ZeroesBesideSlowProbes => sizes::zeroes_beside_slow_probes(scene).await,
        Script::Follow => watches::follow(scene).await,
        Script::FollowAcrossOwnRestart | Script::FollowAcrossPeerRestart | Script::FollowAcrossLostAppend => {
            watches::follow_across_restart(scene).await
        }
        Script::TwoTruncations => watches::two_truncations(scene).await,
        Script::AppendBesideTruncation => watches::append_beside_truncation(scene).await,
        Script::WriteBesideTruncation => watches::write_beside_truncation(scene).await,
        Script::StatBesideTruncation => watches::stat_beside_truncation(scene).await,
        Script::SplitAppend => watches::split_append(scene).await,
        Script::AppendBesideChmod => watches::append_beside_chmod(scene).await,
        Script::HeldPage | Script::HeldPageBesideStat => watches::held_last_page(scene).await,
        Script::UnannouncedAppend => watches::unannounced_append(scene).await,
        Script::NoAppend => watches::noappend(scene).await,
        Script::TruncationBesideStore => watches::truncation_beside_store(scene).await,
        Script::FreezeBesideTruncation => watches::freeze_beside_truncation(scene).await,
        Script::DirectReadBesideWrite => progress::direct_read_beside_write(scene).await,
        Script::GapBesideWrite => sizes::gap_beside_write(scene).await,
        Script::Fsync => failures::fsync(scene).await,
        Script::Kill => failures::kill(scene).await,
        Script::Rollback => failures::rollback(scene).await,
        Script::Blackout | Script::BlackoutWithoutMargin => failures::blackout(scene).await,
        Script::LostName => failures::lost_name(scene).await,
        Script::CreateAcrossDaemons => failures::create_across_daemons(scene).await,
        Script::FailedWrite => failures::failed_write(scene).await,
    }
}

/// Runs `script` with the switches `mutants`, without backports and with all of them.
///
/// # Errors
/// The rule is broken.
pub fn check_script(script: Script, generation: Generation, mutants: &str) -> Result<(), String> {
    [Backports::NONE, Backports::ALL].into_iter().try_for_each(|it| check_on(script, generation, it, mutants))
}

fn check_on(script: Script, generation: Generation, backports: Backports, mutants: &str) -> Result<(), String> {
    let (plan, setup, rng) = draw(1);
    let (fencing, dead_after_ms) = match script {
        Script::Blackout => (Fencing::Reservation, plan.dead_after_ms),
        Script::BlackoutWithoutMargin => (Fencing::Reservation, Lease::MIN.as_ms()),
        _ => (Fencing::SameHost, plan.dead_after_ms),
    };
    let plan = Plan { scenario: Scenario::Kills, fencing, dead_after_ms, machines: 2, disk_latency_max: 100, ..plan };
    let setup = Setup { generations: vec![generation; 2], focus: Focus::Mixed, late_percent: 0, backports, ..setup };
    let sim = Simulation::on(layout::volume(false, false), plan, rng);
    mutant::enable(mutants);
    let player = Arc::clone(&sim);
    let script = async move {
        match play(script, &player, &setup).await {
            Ok(true) => Ok(()),
            Ok(false) => Err("the rule is broken".to_owned()),
            Err(errno) => Err(format!("a call failed with errno {}", errno.0)),
        }
    };
    sim.play(script).map_or(Ok(()), Err)
}
