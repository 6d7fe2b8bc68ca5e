//! Scripted runs on two mounts, for witnesses of mutants, rules that the oracle does not follow, and races that random
//! programs rarely reach.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fs_core::addr::InodeNo;
use fs_core::attr::{Caller, Capabilities, InodeFlags, NewTime, SetAttr};
use fs_core::fs::Fs;
use fuse_mount::kernel::Errno;
use libc::{O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};
use tokio::sync::oneshot;

use super::daemon::Daemon;
use super::kernel::{EACCES, Kernel, PAGE_BYTES, Thread};
use super::known::ZEROES_IN_DOUBT;
use super::layout::{self, OLD_MTIME, SIZE_MIN, UNCHANGED};
use super::{Backports, Focus, Generation, Setup, draw};
use crate::executor::{MS, SECOND};
use crate::faults::{Fault, inject};
use crate::process::Process;
use crate::simulation::{Fencing, Plan, Scenario, Simulation};

const USER: u32 = 1000;

/// The rule that a run checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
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
    /// A store of zeroes over a peer's append, during such a truncation, reaches the file or fails msync(2).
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
    /// A splice keeps its data or fails if another thread learns of a peer's truncation.
    SpliceBesideTruncation,
    /// The same beside a writeback of the last page.
    SpliceBesideWriteback,
    /// A refused splice keeps its data when it is repeated, although the thread that has learnt of the truncation
    /// zeroes the page only then.
    RepeatedSplice,
    /// Beside cached writes that keep their page locked, a freeze ends, and a peer can read the frozen file.
    FreezeBesideWrites,
    /// A peer can read a frozen file, although a write that the freeze has waited for has given a mapping its page.
    FreezeBesideStore,
    /// One node at a time holds a token that both take and return by rename. The file has a second link.
    LinkedToken,
    /// One thread stores zeroes over its own append, on a machine so busy that probes are slow.
    ZeroesBesideSlowProbes,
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
        Self::RepeatedSplice,
        Self::FreezeBesideWrites,
        Self::FreezeBesideStore,
        Self::LinkedToken,
        Self::ZeroesBesideSlowProbes,
    ];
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

/// Writes each of `lengths` at the start of the file, again and again.
async fn keep_writing(thread: &Thread, flags: i32, lengths: &[u64]) -> Result<bool, Errno> {
    let open = thread.open(&[b"f0"], flags).await?;
    loop {
        for len in lengths {
            thread.write(&open, 0, &layout::pattern(7, *len)).await?;
        }
    }
}

async fn freeze_beside_writes(sim: &Simulation, (local, fs): (&Thread, &Fs), peer: &Thread) -> Result<bool, Errno> {
    let (writer, appender) = (local.delayed(MS, 0), peer.delayed(0, 0));
    let remote = peer.open(&[b"f0"], O_RDONLY | O_DIRECT).await?;
    // The next write thus locks its page before the invalidation of the previous one begins.
    local.kernel.call_delay.store(MS / 2, Ordering::Relaxed);
    let freezes = async |has_appends: bool| {
        for step in 0..40 {
            sim.sleep(5 * MS + step * 130).await;
            let freeze = async { Ok(fs.freeze().await?) };
            if has_appends {
                freeze.await?;
            } else {
                // In some steps the freeze begins while a write waits for the glock, and its page is gone.
                let read = async {
                    sim.sleep(step * 100).await;
                    peer.read(&remote, 0..4).await
                };
                tokio::try_join!(read, freeze)?;
                peer.read(&remote, 0..4).await?;
            }
            fs.thaw();
        }
        Ok::<_, Errno>(true)
    };
    for (lengths, has_appends) in [(&[100][..], false), (&[PAGE_BYTES, 100], false), (&[PAGE_BYTES, 100], true)] {
        let has_ended = tokio::select! {
            biased;
            result = keep_writing(&writer, O_RDWR, lengths) => result?,
            result = keep_writing(&appender, O_WRONLY | libc::O_APPEND, &[1]), if has_appends => result?,
            result = freezes(has_appends) => result?,
            () = sim.sleep(20 * SECOND) => false,
        };
        if !has_ended {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Tries to take a token `count` times. Returns false if it has won one that it then cannot return.
async fn take_token(sim: &Simulation, thread: &Thread, count: u64) -> Result<bool, Errno> {
    let (free, held): (&[&[u8]], &[&[u8]]) = (&[b"d0", b"c"], &[b"d0", b"a"]);
    for turn in 0..count {
        match after(sim, turn % 7, thread.rename(free, held)).await {
            Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno),
            Ok(()) if after(sim, turn % 5, thread.rename(held, free)).await.is_err() => return Ok(false),
            Ok(()) => {}
        }
    }
    Ok(true)
}

/// Returns whether the rule holds.
async fn play(script: Script, sim: &Arc<Simulation>, setup: &Setup) -> Result<bool, Errno> {
    let ((local, fs), (peer, peer_fs)) = (mount(sim, 0, setup).await, mount(sim, 1, setup).await);
    sim.sleep(SECOND).await;
    let (file, user) = (local.walk(&[b"f0"]).await?, local.as_user(USER));
    match script {
        Script::Chown => {
            local.stat(&file).await?;
            peer.change(&peer.walk(&[b"f0"]).await?, SetAttr { uid: Some(USER), ..UNCHANGED }).await?;
            Ok(local.stat(&file).await?.uid == USER)
        }
        Script::Overwrite => {
            let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
            local.load(&mapping, 0..4).await?;
            local.write(&*local.open(&[b"f0"], O_WRONLY | O_DIRECT).await?, 0, b"data").await?;
            let own = local.load(&mapping, 0..4).await?;
            peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, 0, b"peer").await?;
            Ok(own == b"data" && local.load(&mapping, 0..4).await? == b"peer")
        }
        Script::Rewrite => {
            let open = local.open(&[b"f0"], O_RDWR).await?;
            local.write(&open, 0, &layout::pattern(7, PAGE_BYTES)).await?;
            peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, 0, b"peer").await?;
            Ok(local.read(&open, 0..4).await? == b"peer")
        }
        Script::Store => {
            let reader = local.open(&[b"f0"], O_RDONLY).await?;
            local.read(&reader, 0..4).await?;
            let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
            let direct = local.open(&[b"f0"], O_RDONLY | O_DIRECT).await?;
            local.store(&mapping, 0, b"data").await?;
            let remote = peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, 0..4).await?;
            local.store(&mapping, 0, b"more").await?;
            Ok(remote == b"data" && local.read(&direct, 0..4).await? == b"more")
        }
        Script::Create => {
            let was_absent = local.walk(&[b"d0", b"a"]).await.is_err();
            peer.create(&[b"d0", b"a"], O_WRONLY).await?;
            Ok(was_absent && local.walk(&[b"d0", b"a"]).await.is_ok())
        }
        Script::Rename => {
            local.walk(&[b"d0", b"c"]).await?;
            local.rename(&[b"d0", b"c"], &[b"d0", b"a"]).await?;
            peer.rename(&[b"d0", b"a"], &[b"d0", b"b"]).await?;
            Ok(local.walk(&[b"d0", b"a"]).await.err() == Some(Errno(libc::ENOENT)))
        }
        Script::Inherit => {
            let _cached = local.walk(&[b"d0", b"c"]).await?;
            local.kernel.daemon().kill();
            peer.unlink(&[b"d0", b"c"]).await?;
            Ok(local.walk(&[b"d0", b"c"]).await.err() == Some(Errno(libc::ENOENT)))
        }
        Script::Listing => {
            local.change(&local.walk(&[b"d0"]).await?, OLD_MTIME).await?;
            // The listing of a directory that has just changed is not cached.
            sim.sleep(10 * SECOND).await;
            local.list(&[b"d0"]).await?;
            let before = local.list(&[b"d0"]).await?;
            peer.create(&[b"d0", b"a"], O_WRONLY).await?;
            peer.change(&peer.walk(&[b"d0"]).await?, OLD_MTIME).await?;
            sim.sleep(10 * SECOND).await;
            Ok(local.list(&[b"d0"]).await?.len() == before.len() + 1)
        }
        Script::Fsync => {
            let remote = peer.open(&[b"f0"], O_RDONLY).await?;
            local.write(&*local.open(&[b"f0"], O_WRONLY).await?, SIZE_MIN, b"data").await?;
            peer.sync(&remote, false).await?;
            local.kernel.daemon().kill();
            Ok(peer.read(&remote, SIZE_MIN..SIZE_MIN + 4).await? == b"data")
        }
        Script::EarlyWriteback => {
            let open = local.open(&[b"f0"], O_RDWR).await?;
            let mapping = local.map(&open).await?;
            let (writer, data) = (local.delayed(100 * MS, 0), layout::pattern(7, PAGE_BYTES));
            let store = async {
                local.store(&mapping, 0, b"data").await?;
                local.kernel.begin_writeback(&file, 0..u64::MAX).await;
                Ok(())
            };
            tokio::try_join!(writer.write(&open, 0, &data), after(sim, 20, store))?;
            Ok(local.sync(&open, true).await.is_ok())
        }
        Script::Refill => {
            let open = local.open(&[b"f0"], O_RDWR).await?;
            let mapping = local.map(&open).await?;
            let (writer, data) = (local.delayed(300 * MS, 0), layout::pattern(7, PAGE_BYTES));
            local.load(&mapping, 0..4).await?;
            let refill = async {
                peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, 0..4).await?;
                local.load(&mapping, 0..4).await
            };
            tokio::try_join!(writer.write(&open, 0, &data), after(sim, 20, refill))?;
            Ok(local.load(&mapping, 0..PAGE_BYTES).await? == data)
        }
        Script::Touch => {
            let (ino, flags) = (InodeNo::new(file.node.0).unwrap(), InodeFlags::APPEND_ONLY);
            fs.set_flags(ino, flags, flags, Caller::default(), Capabilities::ALL).await?;
            Ok(local.change(&file, SetAttr { mtime: Some(NewTime::Now), ..UNCHANGED }).await.is_ok())
        }
        Script::Setgid => {
            local.change(&file, SetAttr { permissions: Some(0o2666), ..UNCHANGED }).await?;
            user.write(&*user.open(&[b"f0"], O_WRONLY).await?, 0, b"data").await?;
            Ok(peer.stat(&peer.walk(&[b"f0"]).await?).await?.permissions == 0o666)
        }
        Script::Sticky => {
            peer.change(&peer.walk(&[b"d0"]).await?, SetAttr { permissions: Some(0o1777), ..UNCHANGED }).await?;
            peer.change(&peer.walk(&[b"d0", b"c"]).await?, SetAttr { uid: Some(USER), ..UNCHANGED }).await?;
            let own = local.walk(&[b"d0", b"c"]).await?;
            let lock = own.lock.write().await;
            let replace = async {
                sim.sleep(100 * MS).await;
                peer.rename(&[b"d0", b"d"], &[b"d0", b"c"]).await.map(|()| drop(lock))
            };
            let (unlinked, replaced) = tokio::join!(user.unlink(&[b"d0", b"c"]), replace);
            replaced.map(|()| unlinked == Err(Errno::PERM))
        }
        Script::Mtime => {
            let open = local.open(&[b"f0"], O_RDWR).await?;
            let mapping = local.map(&open).await?;
            local.change(&file, OLD_MTIME).await?;
            local.sync(&open, false).await?;
            local.store(&mapping, 0, b"data").await?;
            local.sync(&open, true).await?;
            local.kernel.daemon().kill();
            Ok(Some(NewTime::At(peer.stat(&peer.walk(&[b"f0"]).await?).await?.mtime)) != OLD_MTIME.mtime)
        }
        Script::Kill => {
            local.kernel.daemon().kill();
            peer.change(&peer.walk(&[b"f0"]).await?, SetAttr { uid: Some(USER), ..UNCHANGED }).await?;
            Ok(local.stat(&file).await?.uid == USER)
        }
        Script::Chmod => {
            let (owner, user, remote) =
                (local.delayed(0, 300 * MS), user.delayed(0, 100 * MS), peer.walk(&[b"f0"]).await?);
            let (_, seen, opened, _) = tokio::try_join!(
                owner.change(&file, SetAttr { permissions: Some(0o600), ..UNCHANGED }),
                after(sim, 20, peer.stat(&remote)),
                after(sim, 50, async { Ok(user.open(&[b"f0"], O_RDONLY).await) }),
                after(sim, 80, peer.change(&remote, OLD_MTIME)),
            )?;
            Ok(seen.permissions == 0o600 && opened.err() == Some(EACCES))
        }
        Script::Truncation => {
            let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDONLY).await?);
            peer.change(&remote.inode, SetAttr { size_bytes: Some(100), ..UNCHANGED }).await?;
            let (writer, data) = (local.delayed(100 * MS, 0), layout::pattern(7, PAGE_BYTES));
            tokio::try_join!(writer.write(&open, 0, &data), after(sim, 20, local.stat(&file)))?;
            Ok(peer.read(&remote, 0..PAGE_BYTES).await? == data)
        }
        Script::Append => {
            let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
            peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, SIZE_MIN, b"peer").await?;
            local.store(&mapping, SIZE_MIN - 4, b"data").await?;
            local.kernel.begin_writeback(&file, 0..u64::MAX).await;
            Ok(local.load(&mapping, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datapeer")
        }
        Script::Extension => {
            let (open, writer) = (local.open(&[b"f0"], O_RDWR).await?, local.delayed(100 * MS, 0));
            local.store(&local.map(&open).await?, SIZE_MIN - 4, b"data").await?;
            let writeback = after(sim, 20, local.kernel.begin_writeback(&file, 0..u64::MAX));
            tokio::join!(writer.write(&open, SIZE_MIN, b"more"), writeback).0?;
            Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datamore")
        }
        Script::Gap | Script::GapBesideResize => {
            let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
            peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, SIZE_MIN, b"peer").await?;
            let (store, resizer) = (local.store(&mapping, SIZE_MIN - 4, b"data"), local.delayed(0, 500 * MS));
            if script == Script::Gap {
                store.await?;
                local.change(&file, OLD_MTIME).await?;
            } else {
                let resize = resizer.change(&file, SetAttr { size_bytes: Some(SIZE_MIN + 8), ..UNCHANGED });
                tokio::try_join!(resize, after(sim, 50, store))?;
            }
            match local.sync(&mapping.0, true).await {
                Err(ZEROES_IN_DOUBT) if script == Script::GapBesideResize => {}
                synced => synced?,
            }
            Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datapeer")
        }
        Script::ZeroesBesideResize => {
            let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
            peer.write(&*peer.open(&[b"f0"], O_WRONLY).await?, SIZE_MIN, &[1; 16]).await?;
            let (store, resizer) = (local.store(&mapping, SIZE_MIN, &[0; 16]), local.delayed(0, 500 * MS));
            let resize = resizer.change(&file, SetAttr { size_bytes: Some(SIZE_MIN + 32), ..UNCHANGED });
            tokio::try_join!(resize, after(sim, 50, store))?;
            let is_reported = local.sync(&mapping.0, true).await.is_err();
            let found = peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN..SIZE_MIN + 16).await?;
            Ok(found == [u8::from(is_reported); 16])
        }
        Script::LateExtension => {
            let (open, writer) = (local.open(&[b"f0"], O_RDWR).await?, local.delayed(0, 50 * MS));
            writer.store(&local.map(&open).await?, SIZE_MIN - 4, b"data").await?;
            let writeback = after(sim, 20, local.kernel.write_back_late(&file, 100 * MS));
            tokio::join!(writer.write(&open, SIZE_MIN, b"more"), writeback).0?;
            Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datamore")
        }
        Script::SlowWriteback => {
            let (open, writer) = (local.open(&[b"f0"], O_RDWR).await?, local.delayed(100 * MS, 0));
            let mapping = local.map(&open).await?;
            local.store(&mapping, SIZE_MIN - 4, b"data").await?;
            let writeback = after(sim, 20, local.kernel.write_back_late(&file, 300 * MS));
            tokio::join!(writer.write(&open, SIZE_MIN, b"more"), writeback).0?;
            match local.sync(&open, true).await {
                Err(ZEROES_IN_DOUBT) => {}
                synced => synced?,
            }
            Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datamore")
        }
        Script::ExtensionOfInheritedPage => {
            let writer = local.delayed(0, 50 * MS);
            writer.write(&*writer.open(&[b"f0"], O_RDWR).await?, 0, &layout::pattern(7, PAGE_BYTES)).await?;
            sim.sleep(100 * MS).await;
            writer.read(&writer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN).await?;
            let open = writer.open(&[b"f0"], O_RDWR).await?;
            writer.store(&local.map(&open).await?, SIZE_MIN - 4, b"data").await?;
            let writeback = after(sim, 20, local.kernel.write_back_late(&file, 100 * MS));
            tokio::join!(writer.write(&open, SIZE_MIN, b"more"), writeback).0?;
            Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == b"datamore")
        }
        Script::SplicedZeroes => {
            let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDONLY).await?);
            let mapping = local.map(&open).await?;
            for (round, end) in (SIZE_MIN..).step_by(4).take(5).enumerate() {
                local.store(&mapping, end - 4, b"data").await?;
                match round {
                    0 => local.sync(&open, true).await?,
                    1 => local.unmap(local.map(&open).await?).await,
                    2 => drop(peer.read(&remote, 0..4).await?),
                    3 => {
                        peer.change(&remote.inode, SetAttr { size_bytes: Some(end + 100), ..UNCHANGED }).await?;
                        local.stat(&file).await?;
                        peer.change(&remote.inode, SetAttr { size_bytes: Some(end), ..UNCHANGED }).await?;
                        local.read(&open, end - 4..end).await?;
                    }
                    _ => {}
                }
                if local.splicing().write(&open, end, &[0; 4]).await == Err(Errno::INTR) {
                    return Ok(false);
                }
            }
            Ok(peer.read(&remote, SIZE_MIN + 12..SIZE_MIN + 20).await? == b"data\0\0\0\0")
        }
        Script::SpliceBesideTruncation => {
            let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDONLY).await?);
            peer.change(&remote.inode, SetAttr { size_bytes: Some(100), ..UNCHANGED }).await?;
            let (writer, data) = (local.delayed(100 * MS, 0).splicing(), layout::pattern(7, PAGE_BYTES));
            let (written, _) = tokio::join!(writer.write(&open, 0, &data), after(sim, 20, local.stat(&file)));
            Ok(written == Err(Errno::INTR) || peer.read(&remote, 0..PAGE_BYTES).await? == data)
        }
        Script::RepeatedSplice => {
            let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDONLY).await?);
            peer.link(&[b"f0"], &[b"d0", b"a"]).await?;
            peer.change(&remote.inode, SetAttr { size_bytes: Some(100), ..UNCHANGED }).await?;
            // The stall outlasts the first refusal, and ends between the copy and the request of the second write.
            local.kernel.truncation_stall.store(SECOND, Ordering::Relaxed);
            let data = [&[7; PAGE_BYTES as usize - 1][..], &[0]].concat();
            let (eager, slow) = (local.delayed(0, 0).splicing(), local.delayed(2 * SECOND, 0).splicing());
            let write = async {
                sim.until(MS, || local.kernel.truncation_stall.load(Ordering::Relaxed) == 0).await;
                for writer in [&eager, &slow, &eager] {
                    match writer.write(&open, 0, &data).await {
                        // The daemon invalidates the page of a failed write, which must not be that of the next one.
                        Err(Errno::INTR) => sim.sleep(10 * MS).await,
                        written => return written.map(|_| true),
                    }
                }
                Ok(false)
            };
            let (is_written, _) = tokio::join!(write, local.walk(&[b"d0", b"a"]));
            Ok(is_written? && peer.read(&remote, 0..PAGE_BYTES).await? == data)
        }
        Script::SpliceBesideWriteback => {
            let (open, writer) = (local.open(&[b"f0"], O_RDWR).await?, local.delayed(100 * MS, 0).splicing());
            local.store(&local.map(&open).await?, SIZE_MIN - 4, b"data").await?;
            let writeback = after(sim, 20, local.kernel.begin_writeback(&file, 0..u64::MAX));
            let expected: &[u8] = match tokio::join!(writer.write(&open, SIZE_MIN, b"more"), writeback).0 {
                Err(Errno::INTR) => b"data",
                written => written.map(|_| b"datamore")?,
            };
            Ok(peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, SIZE_MIN - 4..SIZE_MIN + 4).await? == expected)
        }
        Script::FaultBesideResize => {
            let mapping = local.map(&local.open(&[b"f0"], O_RDWR).await?).await?;
            peer.change(&peer.walk(&[b"f0"]).await?, SetAttr { size_bytes: Some(100), ..UNCHANGED }).await?;
            let resizer = local.delayed(3 * SECOND, 0);
            let resize = resizer.change(&file, SetAttr { size_bytes: Some(200), ..UNCHANGED });
            let (resized, loaded) = tokio::join!(resize, after(sim, 20, local.load(&mapping, 0..4)));
            resized.map(|()| loaded.is_ok())
        }
        Script::Replace | Script::RenameAcrossDaemons => {
            let (old, new): (&[&[u8]], &[&[u8]]) = (&[b"d0", b"c"], &[b"d0", b"d"]);
            // The dentries of a contended directory get no timeout.
            local.walk(&[b"d0", b"a"]).await.ok();
            peer.link(old, &[b"d0", b"a"]).await?;
            let replaced = local.walk(new).await?;
            peer.unlink(new).await?;
            let directory = local.walk(&[b"d0"]).await?;
            let win = async {
                if script == Script::Replace {
                    sim.until(MS, || !directory.has_dentry(b"d")).await;
                } else {
                    sim.until(MS, || directory.has_dentry(b"c")).await;
                    local.kernel.daemon().kill();
                }
                peer.rename(old, new).await
            };
            let loser = local.delayed(300 * MS, 0);
            let results = tokio::join!(loser.rename(old, new), win);
            drop(replaced);
            Ok(results == (Err(Errno::NOENT), Ok(())))
        }
        Script::RenameIdleFile | Script::RenameInheritedName => {
            let (old, new): (&[&[u8]], &[&[u8]]) = (&[b"d0", b"c"], &[b"d0", b"a"]);
            local.walk(old).await?;
            if script == Script::RenameIdleFile {
                peer.change(&peer.walk(old).await?, OLD_MTIME).await?;
            } else {
                local.kernel.daemon().kill();
            }
            sim.sleep(10 * SECOND).await;
            // So many requests separate the rename from the replacement of the daemon.
            for _ in 0..600 {
                local.open(&[b"f0"], O_RDONLY).await?;
            }
            // A new daemon gives no timeout to its first attributes of the directory.
            for _ in 0..2 {
                local.stat(&local.walk(&[b"d0"]).await?).await?;
            }
            let loser = local.delayed(100 * MS, 0);
            let results = tokio::join!(loser.rename(old, new), after(sim, 10, peer.rename(old, new)));
            Ok(results == (Err(Errno::NOENT), Ok(())))
        }
        Script::Rollback => {
            let snapshot = after(sim, 6000, async { sim.disk.durable_content() }).await;
            sim.sleep(2 * SECOND).await;
            *sim.disk.next_content.lock() = Some(snapshot);
            sim.sleep(10 * SECOND).await;
            Ok(sim.disk.written_at.load(Ordering::Relaxed) < sim.now() - 8 * SECOND)
        }
        Script::Pause => {
            let open = local.open(&[b"f1"], O_WRONLY).await?;
            local.stat(&open.inode).await?;
            sim.sleep(3 * SECOND).await;
            Ok([&file, &open.inode].map(|inode| local.kernel.cached_attributes(inode).is_some()) == [true, false])
        }
        Script::Move => {
            let (old, walker) = (local.walk(&[b"d0", b"c"]).await?, local.delayed(0, 0));
            let lock = old.lock.write().await;
            let replace = async { peer.rename(&[b"d0", b"d"], &[b"d0", b"c"]).await.map(|()| drop(lock)) };
            let look_up = walker.walk(&[b"d0", b"a"]);
            let renamer = local.delayed(0, 20 * MS);
            let (renamed, found, replaced) = tokio::join!(
                renamer.rename(&[b"d0", b"c"], &[b"d0", b"a"]),
                after(sim, 10, look_up),
                after(sim, 100, replace)
            );
            renamed.and(replaced).map(|()| found.ok().is_none_or(|found| found.node != old.node))
        }
        Script::Blackout => {
            // The writeback of a hole needs the disk, and blocks the invalidation of the next page.
            let mapping = local.map(&local.open(&[b"f2"], O_RDWR).await?).await?;
            let (remote, bytes) = (peer.open(&[b"f2"], O_WRONLY).await?, PAGE_BYTES..PAGE_BYTES + 4);
            local.store(&mapping, 0, b"data").await?;
            local.load(&mapping, bytes.clone()).await?;
            inject(sim, Fault::Blackout, 0, 60 * SECOND);
            peer.write(&remote, bytes.start, b"peer").await?;
            Ok(local.kernel.cached_data(&mapping.0.inode, &bytes, true).is_none())
        }
        Script::FailedWrite => {
            let open = local.open(&[b"f0"], O_RDWR).await?;
            local.write(&open, 0, b"old.").await?;
            local.sync(&open, false).await?;
            local.store(&local.map(&open).await?, 0, b"data").await?;
            // The guardian waits for the reply that `walker` has yet to apply, before it discards the pages.
            let (reader, walker) = (local.delayed(0, 100 * MS), local.delayed(0, 300 * MS));
            let kill = after(sim, 20, async { local.kernel.daemon().kill() });
            let write = after(sim, 50, local.write(&open, 8, b"more"));
            _ = tokio::join!(reader.read(&open, 0..4), walker.walk(&[b"f1"]), kill, write);
            let is_reported = local.sync(&open, true).await.is_err();
            Ok(is_reported || peer.read(&peer.open(&[b"f0"], O_RDONLY).await?, 0..4).await? == b"data")
        }
        Script::OpenName => {
            let open = local.open(&[b"d0", b"d"], O_RDONLY).await?;
            let directory = local.walk(&[b"d0"]).await?;
            let owner = local.stat(&open.inode).await?.uid;
            let lock = directory.lock.write().await;
            peer.rename(&[b"d0", b"d"], &[b"d0", b"a"]).await?;
            local.stat(&directory).await?;
            // A lookup that had dropped the dentry would still occupy a thread.
            let is_intact = directory.has_dentry(b"d") && open.inode.attributes().is_some_and(|it| it.uid == owner);
            let (found, ()) = tokio::join!(local.walk(&[b"d0", b"d"]), after(sim, 300, async { drop(lock) }));
            Ok(is_intact && found.is_err())
        }
        Script::LateRenewal => {
            let (directory, _cached) = (local.walk(&[b"d0"]).await?, local.walk(&[b"d0", b"d"]).await?);
            sim.sleep(61 * SECOND).await;
            local.walk(&[b"d0", b"c"]).await?;
            let lock = directory.lock.write().await;
            let rename = async {
                peer.rename(&[b"d0", b"d"], &[b"d0", b"a"]).await?;
                local.stat(&directory).await
            };
            let renewer = local.delayed(0, 500 * MS);
            tokio::try_join!(renewer.walk(&[b"d0", b"d"]), after(sim, 20, rename))?;
            let (found, ()) = tokio::join!(local.walk(&[b"d0", b"d"]), after(sim, 300, async { drop(lock) }));
            Ok(found.is_err())
        }
        Script::FreezeBesideWrites => freeze_beside_writes(sim, (&local, &fs), &peer).await,
        Script::FreezeBesideStore => {
            let (open, remote) = (local.open(&[b"f0"], O_RDWR).await?, peer.open(&[b"f0"], O_RDWR).await?);
            let (mapping, remote_mapping) = (local.map(&open).await?, peer.map(&remote).await?);
            let reader = peer.open(&[b"f0"], O_RDONLY | O_DIRECT).await?;
            peer.store(&remote_mapping, 0, b"peer").await?;
            // The write waits for the peer's slow demotion, and the store precedes the invalidation of its page.
            peer.kernel.call_delay.store(50 * MS, Ordering::Relaxed);
            local.kernel.call_delay.store(5 * MS, Ordering::Relaxed);
            let write = async {
                local.write(&open, 0, &layout::pattern(7, PAGE_BYTES)).await?;
                local.store(&mapping, 0, b"data").await
            };
            let freeze = async {
                after(sim, 10, peer_fs.freeze()).await?;
                let has_read = tokio::select! {
                    biased;
                    read = peer.read(&reader, 0..4) => read.is_ok(),
                    () = sim.sleep(10 * SECOND) => false,
                };
                peer_fs.thaw();
                Ok(has_read)
            };
            Ok(tokio::try_join!(write, freeze)?.1)
        }
        Script::LinkedToken => {
            peer.link(&[b"d0", b"c"], &[b"second"]).await?;
            let slow = local.delayed(3 * MS, 0);
            Ok(tokio::select! {
                biased;
                is_sole = take_token(sim, &slow, 60) => is_sole?,
                is_sole = take_token(sim, &peer, u64::MAX) => is_sole?,
            })
        }
        Script::ZeroesBesideSlowProbes => {
            let open = local.open(&[b"f0"], O_RDWR).await?;
            let (mapping, end) = (local.map(&open).await?, local.stat(&file).await?.size_bytes);
            local.kernel.call_delay.store(100 * MS, Ordering::Relaxed);
            local.write(&open, end, b"data").await?;
            local.store(&mapping, end, &[0; 4]).await?;
            Ok(local.sync(&open, true).await.is_ok() && local.read(&open, end..end + 4).await? == [0; 4])
        }
        Script::Stall => {
            let (directory, _cached) = (local.walk(&[b"d0"]).await?, local.walk(&[b"d0", b"d"]).await?);
            let (lock, began) = (directory.lock.write().await, sim.now());
            let remove = async {
                sim.sleep(100 * MS).await;
                peer.unlink(&[b"d0", b"d"]).await.map(|()| drop(lock))
            };
            tokio::try_join!(local.unlink(&[b"d0", b"c"]), remove)?;
            Ok(local.walk(&[b"d0", b"d"]).await.is_err() && sim.now() - began < 500 * MS)
        }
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
    let fencing = if script == Script::Blackout { Fencing::Reservation } else { Fencing::SameHost };
    let plan = Plan { scenario: Scenario::Kills, fencing, machines: 2, disk_latency_max: 100, ..plan };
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
