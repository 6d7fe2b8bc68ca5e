//! Scripted scenarios of a node that ships its operations to another. Each returns its violation.

pub mod summaries;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fs_core::error::FsError;
use fs_core::glock::interrupt::interruptible;
use fs_core::quota::SetQuota;
use fs_core::types::InodeNo;
use fs_core::types::attr::{Caller, Capabilities, InodeFlags, OpenFlags, RenameMode, SetAttr, WriteFlags};
use test_kit::Rng;
use tokio::sync::watch;

use crate::contention::{Node, require};
use crate::executor::{MS, Micros, SECOND};
use crate::faults::{Fault, inject};
use crate::simulation::{Fencing, Plan, Scenario, Simulation};
use crate::volume::DIRECTORIES;

type Verdict = Result<(), &'static str>;

const ROOT: Caller = Caller { uid: 0, gid: 0, umask: 0 };
const USER: Caller = Caller { uid: 1000, gid: 1000, umask: 0 };
const APPEND: WriteFlags =
    WriteFlags { append: true, from_cache: false, sync: false, direct: false, drop_privileges: false };

/// Two nodes that share a file and a directory.
struct Pair {
    sim: Arc<Simulation>,
    server: Node,
    requester: Node,
}

fn play<F: Future<Output = Verdict> + Send>(
    fencing: Fencing,
    script: impl FnOnce(Pair) -> F + Send + 'static,
) -> Option<String> {
    play_with(fencing, false, script)
}

/// `is_late`: the requester has the first journal whose receipts are in the second file.
fn play_with<F: Future<Output = Verdict> + Send>(
    fencing: Fencing,
    is_late: bool,
    script: impl FnOnce(Pair) -> F + Send + 'static,
) -> Option<String> {
    let mut rng = Rng::new(1);
    let plan = Plan {
        scenario: Scenario::Mixed,
        machines: if is_late { 4 } else { 3 },
        fencing,
        has_small_blocks: is_late,
        dead_after_ms: 1000,
        disk_latency_max: MS,
        ..Plan::new(&mut rng)
    };
    let sim = Simulation::of(plan, rng);
    Arc::clone(&sim).play(async move {
        let server = Node::mount(&sim, 0).await;
        // With blocks of 1 KiB, the first file has the slots of three nodes.
        let _others = if is_late { vec![Node::mount(&sim, 2).await, Node::mount(&sim, 3).await] } else { Vec::new() };
        let requester = Node::mount(&sim, 1).await;
        [&server, &requester].iter().for_each(|node| node.process.check_invariants_of(&node.fs));
        for node in [&server, &requester] {
            node.fs.hold_in_use_mark(Some(true)).await.unwrap();
        }
        script(Pair { sim, server, requester }).await.map_err(str::to_owned)
    })
}

impl Pair {
    fn shipped(&self) -> u64 {
        self.requester.fs.stats().locks.shipped_changes
    }

    fn dir(&self) -> InodeNo {
        self.server.directories[0]
    }

    async fn append(&self, data: &[u8], caller: Caller) -> Result<u32, FsError> {
        self.requester.fs.write(self.requester.file, 0, data.to_vec(), APPEND, caller).await
    }

    async fn create(&self, name: &[u8], caller: Caller) -> Result<InodeNo, FsError> {
        Ok(self.requester.fs.mknod(self.dir(), name, 0o100_644, (0, 0), caller).await?.ino)
    }

    async fn size_at(node: &Node) -> u64 {
        node.fs.getattr(node.file).await.unwrap().size_bytes
    }

    /// Afterwards the requester ships its operations on the file and the directory.
    async fn take_turns(&self) {
        // Until the requester has forgotten its earlier turns, which count against shipping.
        self.sim.sleep(7 * SECOND).await;
        for node in [&self.server, &self.requester].repeat(3).into_iter().chain([&self.server]) {
            // Neither of these is shipped.
            let change = SetAttr { gid: Some(0), ..SetAttr::default() };
            for ino in [node.file, self.dir()] {
                node.fs.setattr(ino, &change, ROOT).await.unwrap();
            }
            self.sim.sleep(5 * MS).await;
        }
    }

    /// Returns the result of `change`, and whether the server has executed it.
    async fn try_shipping<T>(&self, change: impl Future<Output = T>) -> (T, bool) {
        self.take_turns().await;
        let before = self.shipped();
        (change.await, self.shipped() > before)
    }
}

/// The faults that [`fault_during_a_change`] takes.
#[derive(Debug, Clone, Copy)]
pub enum Failure {
    /// The server is killed, and then fenced.
    Crash,
    /// The server is evicted, and resumes.
    Pause,
    /// The requester is evicted, and resumes.
    PauseRequester,
}

/// A node fails `delay` microseconds into an append, a create and a rename. Each must take effect once.
#[must_use]
pub fn fault_during_a_change(failure: Failure, delay: Micros) -> Option<String> {
    let (fencing, fault, machine) = match failure {
        Failure::Crash => (Fencing::Reservation, Fault::Kill, 0),
        Failure::Pause => (Fencing::None, Fault::Pause, 0),
        Failure::PauseRequester => (Fencing::None, Fault::Pause, 1),
    };
    play(fencing, async move |pair| {
        let (fs, dir, sim) = (&pair.requester.fs, pair.dir(), Arc::clone(&pair.sim));
        pair.server.create(b"old").await;
        let (_, is_shipped) = pair.try_shipping(pair.append(b"a", ROOT)).await;
        require(is_shipped && fs.lookup(dir, b"new").await.is_err() && !fs.holds_glock(dir), "nothing is shipped")?;
        let (done, results) = tokio::sync::oneshot::channel();
        let (requester, file) = (Arc::clone(fs), pair.requester.file);
        // On the requester's own clock, so that its pause stops the changes too.
        pair.requester.process.clock.spawn(async move {
            let results = tokio::join!(
                biased;
                requester.write(file, 0, b"b".to_vec(), APPEND, ROOT),
                requester.mknod(dir, b"created", 0o100_644, (0, 0), ROOT),
                requester.rename(dir, b"old", dir, b"new", RenameMode::NoReplace, ROOT),
            );
            done.send(results).ok();
        });
        sim.sleep(delay).await;
        inject(&sim, fault, machine, 4 * SECOND);
        let (appended, created, renamed) = results.await.unwrap();
        require(appended.is_ok() && created.is_ok() && renamed.is_ok(), "a change has failed")?;
        sim.sleep(8 * SECOND).await;
        require(*fs.read(file, 0, 10).await.unwrap() == *b"ab", "the append has not taken effect once")?;
        require(fs.lookup(dir, b"created").await.is_ok_and(|it| it.ino == created.unwrap().ino), "a file is lost")?;
        require(fs.lookup(dir, b"new").await.is_ok() && fs.lookup(dir, b"old").await.is_err(), "a rename is lost")
    })
}

/// The server fails `delay` microseconds into an append whose receipt is in the second file.
#[must_use]
pub fn crash_during_a_late_nodes_change(delay: Micros) -> Option<String> {
    play_with(Fencing::Reservation, true, async move |pair| {
        require(pair.try_shipping(pair.append(b"a", ROOT)).await.1, "nothing is shipped")?;
        let crash = async {
            pair.sim.sleep(delay).await;
            inject(&pair.sim, Fault::Kill, 0, 0);
        };
        let (appended, ()) = tokio::join!(biased; pair.append(b"b", ROOT), crash);
        let content = pair.requester.fs.read(pair.requester.file, 0, 10).await.unwrap();
        require(appended.is_ok() && *content == *b"ab", "the append has not taken effect once")
    })
}

/// The server fails after the requester has seen a name that the server's own program has created.
#[must_use]
pub fn crash_after_a_lookup() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        pair.take_turns().await;
        pair.server.create(b"seen").await;
        let (fs, dir) = (&pair.requester.fs, pair.dir());
        let is_listed = async || fs.links(dir, &[b"seen"]).await.unwrap()[0].is_some();
        require(is_listed().await && !fs.holds_glock(dir), "nothing is shipped")?;
        inject(&pair.sim, Fault::Kill, 0, 0);
        require(is_listed().await, "a survivor has seen a name that is lost")
    })
}

/// The server fails after the requester has read what the server's own program has written.
#[must_use]
pub fn crash_after_a_read(is_overwrite: bool) -> Option<String> {
    play(Fencing::Reservation, async move |pair| {
        let Pair { server, requester, .. } = &pair;
        server.write(server.file, Some(0), vec![1; 5000]).await;
        // A read that must update the access time is not shipped.
        server.fs.read(server.file, 0, 1).await.unwrap();
        pair.take_turns().await;
        let offset = if is_overwrite { 0 } else { 5000 };
        server.write(server.file, Some(offset), b"new".to_vec()).await;
        let is_new = async || *requester.fs.read(requester.file, offset, 3).await.unwrap() == *b"new";
        require(is_new().await && !requester.fs.holds_glock(requester.file), "nothing is shipped")?;
        inject(&pair.sim, Fault::Kill, 0, 0);
        require(is_new().await, "a survivor has read data that is lost")
    })
}

/// The requester reads files of the served directory. Only a large one, or one that it keeps reading, needs its glock.
#[must_use]
pub fn reads_of_small_files() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let (server, fs) = (&pair.server, &pair.requester.fs);
        for (name, size, reads, is_shipped) in
            [(b"a", 9000, 16, true), (b"b", 9000, 17, false), (b"c", 40_000, 1, false)]
        {
            pair.take_turns().await;
            let file = server.create(name).await;
            server.write(file, Some(0), vec![1; size]).await;
            fs.lookup(pair.dir(), name).await.unwrap();
            // A store to a mapping on the server, which only its kernel has.
            server.cache.access(&server.fs, file, 0, Some(&[2; 512])).await.unwrap();
            for _ in 0..reads {
                let data = fs.read(file, 0, 1 << 17).await.unwrap();
                require(data.len() == size && data[0] == 2 && data[size - 1] == 1, "a read shows stale data")?;
            }
            require(fs.holds_glock(file) != is_shipped, "the wrong node has the glock")?;
        }
        Ok(())
    })
}

/// A program on the server polls a file or a name while the requester changes it. The server fails as soon as the
/// program has seen the change, and so does the requester, which therefore does not repeat it.
#[must_use]
pub fn crash_after_a_change_was_seen(is_name: bool) -> Option<String> {
    play(Fencing::Reservation, async move |pair| {
        let witness = Node::mount(&pair.sim, 2).await;
        let (fs, file, dir) = (Arc::clone(&pair.requester.fs), pair.requester.file, pair.dir());
        let is_changed = async |node: &Node| {
            if is_name { node.fs.lookup(dir, b"new").await.is_ok() } else { Pair::size_at(node).await > 0 }
        };
        pair.take_turns().await;
        pair.requester.process.clock.spawn(async move {
            if is_name {
                fs.mknod(dir, b"new", 0o100_644, (0, 0), ROOT).await.ok();
            } else {
                fs.write(file, 0, vec![1], APPEND, ROOT).await.ok();
            }
        });
        while !is_changed(&pair.server).await {
            pair.sim.sleep(20).await;
        }
        require(!pair.requester.fs.holds_glock(if is_name { dir } else { file }), "nothing is shipped")?;
        inject(&pair.sim, Fault::Kill, 0, 0);
        inject(&pair.sim, Fault::Kill, 1, 0);
        require(is_changed(&witness).await, "a program has seen a change that is undone")
    })
}

/// The requester renames a directory over an empty one, and a program on the server creates a file in that one after
/// `delay` microseconds. If the create fails, both nodes fail too, and the rename must have survived.
#[must_use]
pub fn crash_after_a_replacement_was_seen(delay: Micros) -> Option<String> {
    play(Fencing::Reservation, async move |pair| {
        let witness = Node::mount(&pair.sim, 2).await;
        let (server, fs, dir) = (&pair.server.fs, Arc::clone(&pair.requester.fs), pair.dir());
        server.mkdir(dir, b"new", 0o755, ROOT).await.unwrap();
        let empty = server.mkdir(dir, b"empty", 0o755, ROOT).await.unwrap().ino;
        pair.take_turns().await;
        let rename = async move { _ = fs.rename(dir, b"new", dir, b"empty", RenameMode::Replace, ROOT).await };
        pair.requester.process.clock.spawn(rename);
        pair.sim.sleep(delay).await;
        if server.mknod(empty, b"file", 0o100_644, (0, 0), ROOT).await.is_ok() {
            return Ok(());
        }
        // After a kill, the writes in flight would still complete the record.
        inject(&pair.sim, Fault::Reboot, 0, 0);
        inject(&pair.sim, Fault::Kill, 1, 0);
        require(witness.fs.lookup(dir, b"new").await.is_err(), "a program has seen a change that is undone")
    })
}

/// The two changes of [`crash_after_two_changes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sequence {
    /// An append without an allocation to the node's own file, and a shipped unlink.
    AppendAndUnlink,
    /// The creation of a file, and a shipped append.
    CreateAndAppend,
    /// The same, and an overwrite of a small file that the peer then reads.
    CreateAndOverwrite,
    /// The same, and an append to a small journaled file that the peer then reads.
    CreateAndJournal,
}

/// A node fails after two unsynced changes, of which its peer has seen the second. The first must have survived.
#[must_use]
pub fn crash_after_two_changes(sequence: Sequence) -> Option<String> {
    play(Fencing::Reservation, async move |pair| {
        let Pair { server, requester, .. } = &pair;
        let (fs, own_dir) = (&requester.fs, requester.directories[1]);
        let create = async |name| fs.mknod(own_dir, name, 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        let small = create(b"small").await;
        if sequence == Sequence::CreateAndJournal {
            let flag = InodeFlags::JOURNALED;
            fs.set_flags(small, flag, flag, ROOT, Capabilities::ALL).await.unwrap();
        }
        requester.write(small, None, b"old".to_vec()).await;
        server.create(b"job").await;
        // The demotion takes the file out of the log, so that the next one can write it in place.
        server.fs.lookup(own_dir, b"small").await.unwrap();
        let read_small = async || server.fs.read(small, 0, 10).await.unwrap().to_vec();
        read_small().await;
        pair.take_turns().await;
        fs.sync().await.unwrap();
        let shipped_before = pair.shipped();
        if sequence == Sequence::AppendAndUnlink {
            requester.write(small, None, b"er".to_vec()).await;
            fs.unlink(pair.dir(), b"job").await.unwrap();
        } else {
            create(b"first").await;
            match sequence {
                Sequence::CreateAndAppend => _ = pair.append(b"first", ROOT).await.unwrap(),
                Sequence::CreateAndOverwrite => requester.write(small, Some(0), b"new".to_vec()).await,
                _ => requester.write(small, None, b"er".to_vec()).await,
            }
        }
        if matches!(sequence, Sequence::CreateAndOverwrite | Sequence::CreateAndJournal) {
            require(read_small().await != b"old", "the peer does not see the change")?;
        } else {
            require(pair.shipped() > shipped_before, "nothing is shipped")?;
        }
        inject(&pair.sim, Fault::Kill, 1, 0);
        let has_first = match sequence {
            Sequence::AppendAndUnlink => read_small().await == b"older",
            _ => server.fs.lookup(own_dir, b"first").await.is_ok(),
        };
        require(has_first, "the second change has overtaken the first")
    })
}

/// The server unlinks a file that the requester knows from a shipped lookup alone.
#[must_use]
pub fn unlink_after_a_lookup() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let (server, fs, dir) = (&pair.server, &pair.requester.fs, pair.dir());
        pair.take_turns().await;
        let file = server.create(b"open").await;
        server.write(file, Some(4096), b"data".to_vec()).await;
        server.fs.forget(file, 1);
        require(fs.lookup(dir, b"open").await.is_ok() && !fs.holds_glock(file), "nothing is shipped")?;
        server.fs.unlink(dir, b"open").await.unwrap();
        pair.sim.sleep(6 * SECOND).await;
        require(fs.read(file, 4096, 4).await.is_ok_and(|data| *data == *b"data"), "an open file has been freed")
    })
}

/// The server unlinks a file that it has created for the requester.
#[must_use]
pub fn unlink_after_a_create() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let (server, fs) = (&pair.server.fs, &pair.requester.fs);
        let (file, is_shipped) = pair.try_shipping(pair.create(b"open", ROOT)).await;
        let file = file.unwrap();
        pair.requester.write(file, Some(4096), b"data".to_vec()).await;
        require(is_shipped && !fs.holds_glock(file), "nothing is shipped")?;
        server.unlink(pair.dir(), b"open").await.unwrap();
        pair.sim.sleep(6 * SECOND).await;
        require(fs.read(file, 4096, 4).await.is_ok_and(|data| *data == *b"data"), "an open file has been freed")
    })
}

/// The ways in which the permissions of a served directory change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chmod {
    /// By the server.
    Server,
    /// By a third node, which takes the glock from the server.
    Peer,
    /// The same after the server's crash.
    AfterCrash,
    /// The same after the server has unmounted, and before it has left the cluster.
    AfterUnmount,
}

/// The requester has a delegation of the directory, whose mode then changes.
#[must_use]
pub fn chmod_of_a_served_directory(how: Chmod) -> Option<String> {
    play(Fencing::Reservation, async move |pair| {
        let peer = Node::mount(&pair.sim, 2).await;
        let (fs, dir) = (&pair.requester.fs, pair.dir());
        let (_, is_shipped) = pair.try_shipping(pair.create(b"new", ROOT)).await;
        fs.permissions(dir).await.unwrap();
        let began = pair.sim.now();
        fs.permissions(dir).await.unwrap();
        require(is_shipped && !fs.holds_glock(dir) && pair.sim.now() == began, "a permission check needs the server")?;
        match how {
            Chmod::AfterCrash => _ = inject(&pair.sim, Fault::Kill, 0, 0),
            Chmod::AfterUnmount => pair.server.fs.unmount().await.unwrap(),
            Chmod::Server | Chmod::Peer => {}
        }
        let changer = if how == Chmod::Server { &pair.server } else { &peer };
        changer.fs.setattr(dir, &SetAttr { permissions: Some(0o500), ..SetAttr::default() }, ROOT).await.unwrap();
        require(fs.permissions(dir).await.unwrap().permissions == 0o500, "a permission check uses an outdated mode")
    })
}

/// The server unmounts after the failure of a requester that has a delegation and cannot be fenced.
#[must_use]
pub fn unmount_beside_a_failed_requester() -> Option<String> {
    play(Fencing::None, async |pair| {
        let peer = Node::mount(&pair.sim, 2).await;
        pair.try_shipping(pair.create(b"new", ROOT)).await.0.unwrap();
        pair.requester.fs.permissions(pair.dir()).await.unwrap();
        inject(&pair.sim, Fault::Pause, 1, 600 * SECOND);
        tokio::select! {
            biased;
            unmounted = pair.server.fs.unmount() => require(unmounted.is_ok(), "the unmount fails")?,
            () = pair.sim.sleep(60 * SECOND) => return Err("the unmount waits for the failed node"),
        }
        let change = SetAttr { permissions: Some(0o500), ..SetAttr::default() };
        tokio::select! {
            biased;
            _ = peer.fs.setattr(pair.dir(), &change, ROOT) => Err("the glock has passed on without a recall"),
            () = pair.sim.sleep(SECOND) => Ok(()),
        }
    })
}

/// Each shipped change takes one commit of two flushes, and the server's own changes do not wait for it.
#[must_use]
pub fn commits_of_shipped_changes() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let (server, fs, dir) = (&pair.server, &pair.requester.fs, pair.dir());
        let flushes = || [server, &pair.requester].map(|node| node.process.flushes.load(Ordering::Relaxed));
        for name in [b"own0", b"own1"] {
            server.create(name).await;
        }
        pair.try_shipping(pair.append(b"a", ROOT)).await.0.unwrap();
        pair.create(b"first", ROOT).await.unwrap();
        let [before, own_before] = flushes();
        let file = pair.create(b"upload", ROOT).await.unwrap();
        pair.requester.write(file, Some(0), vec![1; 16_000]).await;
        fs.fsync(file).await.unwrap();
        fs.rename(dir, b"upload", dir, b"done", RenameMode::Replace, ROOT).await.unwrap();
        require(flushes() == [before + 3 * 2, own_before], "a delivery does not take three commits")?;

        let own_changes = async {
            // The server has applied both shipped changes once it has flushed for the first time.
            while flushes()[0] == before + 3 * 2 {
                pair.sim.sleep(10).await;
            }
            let began = pair.sim.now();
            server.write(server.file, None, b"c".to_vec()).await;
            server.fs.rename(dir, b"own0", dir, b"moved", RenameMode::Replace, ROOT).await.unwrap();
            server.fs.unlink(dir, b"own1").await.unwrap();
            pair.sim.now() - began
        };
        let (appended, unlinked, waited) =
            tokio::join!(biased; pair.append(b"b", ROOT), fs.unlink(dir, b"done"), own_changes);
        require(appended.is_ok() && unlinked.is_ok(), "a change has failed")?;
        require(waited == 0, "the server's own changes wait for those of a peer")
    })
}

/// The server's kernel has cached a hole, which a shipped write then fills.
#[must_use]
pub fn write_into_a_cached_hole() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let Pair { server, requester, .. } = &pair;
        server.write(server.file, Some(8192), vec![1]).await;
        let load = || server.cache.access(&server.fs, server.file, 0, None);
        let (_, is_shipped) = pair
            .try_shipping(async {
                load().await.unwrap();
                requester.write(requester.file, Some(0), vec![2]).await;
            })
            .await;
        require(is_shipped, "nothing is shipped")?;
        require(load().await.unwrap()[0] == 2, "the server shows stale data")
    })
}

/// A program opens the file for each append, as a shell does.
#[must_use]
pub fn open_for_each_append() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let (fs, file) = (&pair.requester.fs, pair.requester.file);
        let open = || fs.open(file, OpenFlags { write: true, append: true, ..OpenFlags::default() }, ROOT);
        pair.take_turns().await;
        for _ in 0..5 {
            pair.append(b"a", ROOT).await.unwrap();
            for _ in 0..2 {
                pair.sim.sleep(50 * MS).await;
                require(open().await.is_ok() && !fs.holds_glock(file), "an open takes the glock")?;
            }
        }
        let flag = InodeFlags::IMMUTABLE;
        pair.server.fs.set_flags(file, flag, flag, ROOT, Capabilities::ALL).await.unwrap();
        require(open().await.is_err(), "an open ignores a flag")
    })
}

/// The requester's kernel evicts the directory, and then looks it up again.
#[must_use]
pub fn lookup_of_an_evicted_directory() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let (fs, dir) = (&pair.requester.fs, pair.dir());
        let (created, is_shipped) = pair.try_shipping(pair.create(b"new", ROOT)).await;
        require(created.is_ok() && is_shipped, "nothing is shipped")?;
        fs.forget(dir, u64::MAX);
        pair.sim.sleep(20 * MS).await;
        let found = fs.lookup(fs.root(), DIRECTORIES[0]).await;
        require(found.is_ok_and(|it| it.ino == dir) && !fs.holds_glock(dir), "a lookup takes the server's glock")
    })
}

/// The requester renames a file from the shared directory into one that nodes have not contended for.
#[must_use]
pub fn rename_into_a_quiet_directory() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let (fs, quiet) = (&pair.requester.fs, pair.requester.directories[1]);
        let file = pair.server.create(b"old").await;
        require(fs.lookup(quiet, b"new").await.is_err(), "the target exists")?;
        let rename = fs.rename(pair.dir(), b"old", quiet, b"new", RenameMode::Replace, ROOT);
        let (renamed, is_shipped) = pair.try_shipping(rename).await;
        require(renamed.is_ok() && is_shipped && !fs.holds_glock(pair.dir()), "the rename takes the server's glock")?;
        require(fs.lookup(quiet, b"new").await.is_ok_and(|it| it.ino == file), "the requester misses the new name")
    })
}

/// The requester fails and is recovered while its append waits at the server, where a program then reads the file.
#[must_use]
pub fn change_after_its_requester() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let (_, is_shipped) = pair.try_shipping(pair.append(b"a", ROOT)).await;
        require(is_shipped, "nothing is shipped")?;
        pair.server.cache.block_invalidations_until(pair.sim.now() + 10 * SECOND);
        let (fs, file) = (Arc::clone(&pair.requester.fs), pair.requester.file);
        pair.requester.process.clock.spawn(async move { _ = fs.write(file, 0, vec![2], APPEND, ROOT).await });
        pair.sim.sleep(100 * MS).await;
        inject(&pair.sim, Fault::Kill, 1, 0);
        pair.sim.sleep(12 * SECOND).await;
        require(Pair::size_at(&pair.server).await == 1, "a write has followed the loss of its node's locks")
    })
}

/// The requester ships for as long as the server changes the file too, and then takes the glock.
#[must_use]
pub fn the_only_writer() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        pair.take_turns().await;
        for is_alone in [false, true] {
            for count in 0..100 {
                pair.append(b"a", ROOT).await.unwrap();
                if !is_alone && count % 10 == 0 {
                    pair.server.fs.write(pair.server.file, 0, b"b".to_vec(), APPEND, ROOT).await.unwrap();
                }
                pair.sim.sleep(20 * MS).await;
            }
            require(pair.requester.fs.holds_glock(pair.requester.file) == is_alone, "the wrong node has the glock")?;
        }
        require(pair.shipped() >= 100, "the requester has not shipped beside the server's changes")
    })
}

/// The requesting process is killed while the server does not respond and cannot be fenced.
#[must_use]
pub fn kill_a_waiting_process() -> Option<String> {
    play(Fencing::None, async |pair| {
        let (_, is_shipped) = pair.try_shipping(pair.append(b"a", ROOT)).await;
        require(is_shipped, "nothing is shipped")?;
        inject(&pair.sim, Fault::Pause, 0, 60 * SECOND);
        let (kill, is_killed) = watch::channel(false);
        let mut append = pin!(interruptible(Box::new(is_killed), pair.append(b"b", ROOT)));
        let mut wait = async |time| {
            tokio::select! {
                biased;
                result = &mut append => Some(result),
                () = pair.sim.sleep(time) => None,
            }
        };
        require(wait(10 * MS).await.is_none(), "the append does not wait")?;
        kill.send_replace(true);
        require(wait(200 * MS).await.is_none(), "the process has ended although its write can still take effect")?;
        require(matches!(wait(10 * SECOND).await, Some(Err(FsError::Unanswered))), "the process cannot be killed")
    })
}

/// Flags, the setuid bit, a quota, a full volume and a freeze affect a node that ships as they do any other.
#[must_use]
pub fn rules_of_local_calls() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let (fs, file, dir) = (&pair.server.fs, pair.server.file, pair.dir());
        let (created, is_shipped) = pair.try_shipping(pair.create(b"own", USER)).await;
        require(is_shipped && fs.getattr(created.unwrap()).await.unwrap().uid == USER.uid, "the owner is wrong")?;
        let (again, is_shipped) = pair.try_shipping(pair.create(b"own", USER)).await;
        require(is_shipped && matches!(again, Err(FsError::Exists)), "a name is created twice")?;

        let set_flag = |ino, flag| fs.set_flags(ino, flag, InodeFlags::IMMUTABLE, ROOT, Capabilities::ALL);
        let (refused, _) = pair
            .try_shipping(async {
                set_flag(file, InodeFlags::IMMUTABLE).await.unwrap();
                pair.append(b"a", ROOT).await
            })
            .await;
        require(matches!(refused, Err(FsError::NotPermitted(_))), "an immutable file is changed")?;
        set_flag(file, InodeFlags::default()).await.unwrap();

        fs.setattr(file, &SetAttr { permissions: Some(0o4777), ..SetAttr::default() }, ROOT).await.unwrap();
        pair.try_shipping(pair.append(b"a", USER)).await.0.unwrap();
        require(fs.getattr(file).await.unwrap().permissions == 0o777, "a write keeps the setuid bit")?;

        pair.take_turns().await;
        fs.freeze().await.unwrap();
        let mut append = pin!(pair.append(b"b", ROOT));
        tokio::select! {
            biased;
            _ = &mut append => return Err("a frozen volume is changed"),
            () = pair.sim.sleep(SECOND) => assert!(fs.thaw()),
        }
        require(append.await.is_ok() && Pair::size_at(&pair.server).await == 2, "a thaw loses an append")?;

        fs.set_directory_quota(dir, &SetQuota { limit_blocks: Some(20), ..SetQuota::default() }).await.unwrap();
        let fill = async {
            for name in 0..60 {
                pair.create(format!("{name}").as_bytes(), USER).await?;
            }
            Ok(())
        };
        let (filled, is_shipped) = pair.try_shipping(fill).await;
        require(is_shipped && matches!(filled, Err(FsError::QuotaExceeded { .. })), "a quota does not apply")?;

        let large = fs.mknod(fs.root(), b"large", 0o100_644, (0, 0), ROOT).await.unwrap().ino;
        while fs.statfs().await.unwrap().blocks_free > 600 {
            pair.server.write(large, None, vec![0; 1 << 20]).await;
        }
        let fill = async {
            loop {
                if let Err(error) = pair.append(&[1; 32 << 10], ROOT).await {
                    break error;
                }
            }
        };
        let (error, is_shipped) = pair.try_shipping(fill).await;
        require(is_shipped && matches!(error, FsError::NoSpace), "a full volume gives another error")
    })
}
