//! Promising free blocks to transactions under way.

use std::sync::atomic::Ordering;

use super::rgrps::{Group, GroupLock, Rgrps};
use crate::error::{FsError, unless_unreadable};
use crate::glock::GlockGuard;
use crate::glock::service::Mode;
use crate::types::{BlockAddr, InodeNo};

/// Blocks promised to a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Promise {
    /// First block.
    pub addr: BlockAddr,
    /// Number of the group.
    pub group: usize,
    /// Index of the first block in the group.
    pub index: u32,
    /// How many blocks.
    pub len: u32,
    /// Generation, for a dinode.
    pub generation: u64,
}

/// What a block is allocated for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A new inode.
    Dinode,
    /// Indirect blocks, leaves, hash tables.
    Metadata,
    /// File data: the blocks behind are kept for the file's next writes.
    Data,
}

/// Which groups are looked at, one kind after the other. A node alone has all of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// Those that the node has.
    Own,
    /// Those that nobody has.
    Free,
    /// All, also if that means to wait for another node.
    All,
    /// Those that could not be read, which the other kinds leave out.
    Unreadable,
}

impl Reach {
    /// An unreadable group fails an allocation only if no other has space.
    fn skip_unreadable<T>(self, result: Result<T, FsError>) -> Result<Option<T>, FsError> {
        if self == Self::Unreadable { result.map(Some) } else { unless_unreadable(result) }
    }
}

impl Rgrps {
    /// Promises up to `want` blocks in a row to `owner`, near `goal`: the first of what is found there, in the groups
    /// after it, and in all others. With `dinode`, the promise has a generation number. `held`: the groups that the transaction has
    /// locked.
    ///
    /// # Errors
    /// `NoSpace` when no group has a block; `Contended`; errors of reading a group.
    pub async fn promise(
        &self,
        goal: BlockAddr,
        want: u32,
        owner: InodeNo,
        purpose: Purpose,
        held: &[GlockGuard<'_>],
    ) -> Result<(Promise, GroupLock<'_>), FsError> {
        for (reach, windows) in self.searches() {
            for number in self.groups_with(reach, goal, 1) {
                let Some(guard) = self.lock_within(reach, number, held).await? else { continue };
                let found = self.promise_in(number, goal, want, owner, purpose, windows).await;
                if let Some(promise) = reach.skip_unreadable(found)?.flatten() {
                    return Ok((promise, guard));
                }
            }
        }
        Err(FsError::NoSpace)
    }

    /// Promises `count` blocks of one group, not necessarily in a row. `held`: as in [`Rgrps::promise`].
    ///
    /// # Errors
    /// `NoSpace` when no group has as many; `Contended`; errors of reading a group.
    pub async fn promise_together(
        &self,
        goal: BlockAddr,
        count: u32,
        owner: InodeNo,
        held: &[GlockGuard<'_>],
    ) -> Result<(Vec<Promise>, GroupLock<'_>), FsError> {
        for (reach, windows) in self.searches() {
            for number in self.groups_with(reach, goal, count) {
                let Some(guard) = self.lock_within(reach, number, held).await? else { continue };
                let (mut found, mut left, mut at) = (Vec::new(), count, goal);
                let ended = loop {
                    if left == 0 {
                        return Ok((found, guard));
                    }
                    match self.promise_in(number, at, left, owner, Purpose::Metadata, windows).await {
                        Ok(Some(promise)) => {
                            left = left.saturating_sub(promise.len);
                            at = BlockAddr(promise.addr.0.saturating_add(u64::from(promise.len)));
                            found.push(promise);
                        }
                        Ok(None) => break Ok(()),
                        Err(error) => break Err(error),
                    }
                };
                found.iter().for_each(|promise| self.withdraw_promise(promise));
                reach.skip_unreadable(ended)?;
            }
        }
        Err(FsError::NoSpace)
    }

    /// Where to look for blocks, in this order: which groups, and whether what is kept for others is left alone.
    fn searches(&self) -> impl Iterator<Item = (Reach, bool)> + use<> {
        let reaches: &[Reach] =
            if self.glocks.is_shared() { &[Reach::Own, Reach::Free, Reach::All] } else { &[Reach::All] };
        reaches
            .iter()
            .flat_map(|reach| [true, false].map(|windows| (*reach, windows)))
            .chain([(Reach::Unreadable, false)])
    }

    /// Locks a group for a transaction that has locked `held`. `None`: it is not within reach.
    async fn lock_within(
        &self,
        reach: Reach,
        number: usize,
        held: &[GlockGuard<'_>],
    ) -> Result<Option<GroupLock<'_>>, FsError> {
        let name = self.name(number)?;
        let is_own = reach != Reach::All && self.glocks.has(name, Mode::Exclusive);
        match reach {
            Reach::All | Reach::Unreadable => self.lock(number, held).await.map(Some),
            _ if held.iter().any(|guard| guard.name() == name) => Ok((reach == Reach::Own).then_some(GroupLock::Held)),
            _ if is_own != (reach == Reach::Own) => Ok(None),
            _ => Ok(self.glocks.lock_for_node_at_once(name).await?.map(GroupLock::New)),
        }
    }

    /// Groups that may have `count` blocks available, from that of `goal` on.
    fn groups_with(&self, reach: Reach, goal: BlockAddr, count: u32) -> impl Iterator<Item = usize> {
        let (first, len) = (self.near(goal), self.groups.count());
        let has_some = move |group: &Group| {
            group.available.load(Ordering::Relaxed) >= count
                && self.is_unreadable(group) == (reach == Reach::Unreadable)
        };
        (0..len)
            .map(move |step| (first + step) % len)
            .filter(move |number| self.groups.get(*number).is_some_and(has_some))
    }

    /// The same as [`Rgrps::promise`] in one group that is locked; `windows`: what is kept for others is left alone.
    async fn promise_in(
        &self,
        number: usize,
        goal: BlockAddr,
        want: u32,
        owner: InodeNo,
        purpose: Purpose,
        windows: bool,
    ) -> Result<Option<Promise>, FsError> {
        let group = self.enter(number).await?;
        let goal_index = group.place.index_of(goal).unwrap_or(0);
        let found = self.state(group).and_then(|mut loaded| {
            if purpose == Purpose::Dinode {
                loaded.end_windows_of_small_files(|ino| group.place.index_of(ino.addr()));
            }
            let (index, len) = loaded.find(goal_index, want.max(1), owner, windows)?;
            loaded.take(index, len, owner, purpose == Purpose::Data);
            let generation = if purpose == Purpose::Dinode { loaded.next_generation() } else { 0 };
            Some(Promise { addr: group.place.block_at(index), group: number, index, len, generation })
        });
        if found.is_none() {
            self.exit(number);
        }
        Ok(found)
    }

    /// Gives a promise back that was not used.
    pub fn withdraw_promise(&self, promise: &Promise) {
        if let Some(group) = self.groups.get(promise.group)
            && let Some(mut loaded) = self.state(group)
        {
            for index in promise.index..promise.index + promise.len {
                loaded.avail.insert(index);
            }
            // A trim under way may have passed them by.
            loaded.trim_is_whole = false;
        }
        self.exit(promise.group);
    }
}
