//! Scripted scenarios of a shipped change that counts before its log header is written.

use std::sync::Arc;

use fs_core::types::attr::WriteFlags;

use super::{APPEND, Pair, ROOT, Verdict, play};
use crate::contention::{Node, require};
use crate::executor::{Micros, SECOND};
use crate::faults::{Fault, inject};
use crate::simulation::Fencing;

/// The file ends within a block.
const RECORD_BYTES: usize = 6000;

/// The circumstances of [`crash_before_the_header`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Beside {
    /// Nothing else happens.
    Nothing,
    /// The server's journal is clean when the change arrives.
    Thaw,
    /// The server's program appends to the last block of the change, and syncs.
    Append,
    /// It overwrites the data of the change with a direct write.
    Overwrite,
    /// It overwrites that data in the cache, and syncs.
    CachedOverwrite,
}

impl Pair {
    /// Ships an append of ones, and returns as soon as a program on the server sees it.
    async fn ship_until_seen(&self) -> Verdict {
        let (fs, file) = (Arc::clone(&self.requester.fs), self.requester.file);
        let before = Self::size_at(&self.server).await;
        let append = async move { _ = fs.write(file, 0, vec![1; RECORD_BYTES], APPEND, ROOT).await };
        self.requester.process.clock.spawn(append);
        while Self::size_at(&self.server).await == before {
            self.sim.sleep(5).await;
        }
        require(!self.requester.fs.holds_glock(file), "nothing is shipped")
    }

    /// Afterwards the file has one record, and the server has no unflushed write.
    async fn prepare_file(&self) {
        self.take_turns().await;
        self.server.write(self.server.file, None, vec![1; RECORD_BYTES]).await;
        self.server.fs.sync().await.unwrap();
    }

    async fn is_seen_before_the_header(&self) -> Result<bool, &'static str> {
        self.prepare_file().await;
        self.ship_until_seen().await?;
        Ok(self.server.fs.unsynced(self.server.file).transaction != 0)
    }
}

/// A change counts after one write if the volume has the in-use mark, and otherwise after two. fsync always takes two.
#[must_use]
pub fn writes_before_a_change_counts() -> Option<String> {
    play(Fencing::Reservation, async |pair| {
        let (server, requester) = (&pair.server, &pair.requester);
        require(pair.is_seen_before_the_header().await?, "a change waits for its header")?;
        requester.fs.fsync(requester.file).await.unwrap();
        require(server.fs.unsynced(server.file).transaction == 0, "fsync returns before the header")?;
        for (changer, is_in_use) in [(requester, false), (requester, true), (server, false)] {
            changer.fs.hold_in_use_mark(Some(is_in_use)).await.unwrap();
            if is_in_use {
                server.fs.hold_in_use_mark(None).await.unwrap();
            }
            require(pair.is_seen_before_the_header().await? == is_in_use, "a summary does not follow the mark")?;
        }
        Ok(())
    })
}

/// The server loses power `delay` microseconds after its program has seen a shipped append. The requester fails too, so
/// that it does not repeat the append.
#[must_use]
pub fn crash_before_the_header(beside: Beside, delay: Micros) -> Option<String> {
    play(Fencing::Reservation, async move |pair| {
        let witness = Node::mount(&pair.sim, 2).await;
        let (server, file) = (Arc::clone(&pair.server.fs), pair.server.file);
        // Each delay gets other latencies of the disk.
        for _ in 0..delay / 50 {
            pair.sim.chance(50);
        }
        pair.prepare_file().await;
        if beside == Beside::Thaw {
            server.freeze().await.unwrap();
            server.thaw();
            pair.sim.sleep(SECOND).await;
        }
        pair.ship_until_seen().await?;
        let flags = match beside {
            Beside::Nothing | Beside::Thaw => None,
            Beside::Append => Some(WriteFlags { sync: true, ..APPEND }),
            Beside::Overwrite => Some(WriteFlags { direct: true, ..WriteFlags::default() }),
            Beside::CachedOverwrite => Some(WriteFlags { sync: true, ..WriteFlags::default() }),
        };
        if let Some(flags) = flags {
            let write = async move { _ = server.write(file, 4096, vec![2; 4096], flags, ROOT).await };
            pair.server.process.clock.spawn(write);
        }
        pair.sim.sleep(delay).await;
        inject(&pair.sim, Fault::Reboot, 0, 0);
        inject(&pair.sim, Fault::Kill, 1, 0);
        let end = witness.fs.read(witness.file, 8192, 4096).await.unwrap();
        require(end.starts_with(&[1; 2 * RECORD_BYTES - 8192]), "a program has seen a change that is undone")
    })
}
