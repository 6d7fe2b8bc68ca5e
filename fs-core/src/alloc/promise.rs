//! Reserves free blocks for staged transactions.
//!
//! A reservation exists only in memory. The bitmap changes when the transaction is applied.

use super::group::{Chunk, Loaded, WINDOW_BLOCKS};
use super::rgrps::{GroupLock, Rgrps};
use super::search::{Attempt, Effort, Need};
use crate::error::{FsError, unless_unreadable};
use crate::glock::GlockGuard;
use crate::types::{BlockAddr, InodeNo};

/// Contiguous blocks that are reserved for a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Promise {
    /// First block.
    pub addr: BlockAddr,
    /// Number of the group.
    pub group: usize,
    /// Index of the first block in the group.
    pub index: u32,
    /// Number of blocks.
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
    /// File data. The following blocks become a window for the file's next writes.
    Data,
}

/// How far after the goal an allocation may begin. A goal is the last block that a file got, and an indirect block may
/// follow it.
const GOAL_SLACK: u32 = 2;

/// The preferred position of new blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// In the first space after the goal.
    Compact,
    /// Right after the goal, or else at the start of a window of this many blocks.
    Append(u32),
    /// At the goal.
    Exact,
    /// At this index of a new chunk.
    Chunk(Chunk, u32),
}

/// A request for up to `want` contiguous blocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request {
    pub(crate) goal: BlockAddr,
    pub(crate) want: u32,
    pub(crate) owner: InodeNo,
    pub(crate) purpose: Purpose,
    pub(crate) layout: Layout,
}

impl Request {
    pub(crate) fn compact(goal: BlockAddr, want: u32, owner: InodeNo, purpose: Purpose) -> Self {
        Self { goal, want: want.max(1), owner, purpose, layout: Layout::Compact }
    }
}

impl Effort {
    /// An unreadable group fails an allocation only if no other has space.
    fn skip_unreadable<T>(self, result: Result<T, FsError>) -> Result<Option<T>, FsError> {
        if self == Self::Reread { result.map(Some) } else { unless_unreadable(result) }
    }
}

impl Rgrps {
    /// Reserves up to `want` contiguous blocks for `owner`, as near to `goal` as `search.rs` finds them. The
    /// reservation of a dinode has a generation number. `held` are the glocks of the groups that the transaction has
    /// locked.
    ///
    /// # Errors
    /// `NoSpace` if no group has a free block; `Contended`; errors from reading a group.
    pub async fn promise(
        &self,
        goal: BlockAddr,
        want: u32,
        owner: InodeNo,
        purpose: Purpose,
        held: &[GlockGuard<'_>],
    ) -> Result<(Promise, GroupLock<'_>), FsError> {
        self.reserve(Request::compact(goal, want, owner, purpose), held).await
    }

    /// As `reserve_compact`, with any layout.
    pub(crate) async fn reserve(
        &self,
        request: Request,
        held: &[GlockGuard<'_>],
    ) -> Result<(Promise, GroupLock<'_>), FsError> {
        let first = self.near(request.goal);
        let preferred = match request.layout {
            Layout::Compact | Layout::Exact => Need::Run(1),
            Layout::Append(window) => Need::Run(window),
            Layout::Chunk(..) => Need::Chunk,
        };
        let at_goal = Some(Attempt { group: first, need: Need::Goal, effort: Effort::TryLock });
        let at_goal = at_goal.filter(|attempt| self.is_worth(*attempt, 1) && self.tries_goal(first, request));
        for attempt in at_goal.into_iter().chain(self.attempts(first, 1, preferred)) {
            let Some(guard) = self.lock_for(attempt, held).await? else { continue };
            if let Some(promise) = attempt.effort.skip_unreadable(self.promise_in(attempt, request).await)?.flatten() {
                return Ok((promise, guard));
            }
        }
        Err(FsError::NoSpace)
    }

    /// Whether to try the goal itself, in `group`, before the search through the groups that this node holds.
    fn tries_goal(&self, group: usize, request: Request) -> bool {
        if self.is_known(group) {
            return request.purpose != Purpose::Dinode;
        }
        !self.glocks.is_shared() || request.layout == Layout::Exact && self.is_probe_due(group)
    }

    /// Reserves `count` blocks of one group, not necessarily contiguous. `held` are the glocks of the groups that the
    /// transaction has locked.
    ///
    /// # Errors
    /// `NoSpace` if no group has that many; `Contended`; errors from reading a group.
    pub async fn promise_together(
        &self,
        goal: BlockAddr,
        count: u32,
        owner: InodeNo,
        held: &[GlockGuard<'_>],
    ) -> Result<(Vec<Promise>, GroupLock<'_>), FsError> {
        for attempt in self.attempts(self.near(goal), count, Need::Run(1)) {
            let Some(guard) = self.lock_for(attempt, held).await? else { continue };
            let (mut found, mut left, mut at) = (Vec::new(), count, goal);
            let ended = loop {
                if left == 0 {
                    return Ok((found, guard));
                }
                match self.promise_in(attempt, Request::compact(at, left, owner, Purpose::Metadata)).await {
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
            attempt.effort.skip_unreadable(ended)?;
        }
        Err(FsError::NoSpace)
    }

    /// Locks the group of `attempt` for a transaction that has locked `held`. Returns `None` if a try-lock fails
    /// because a peer holds the group.
    async fn lock_for(&self, attempt: Attempt, held: &[GlockGuard<'_>]) -> Result<Option<GroupLock<'_>>, FsError> {
        let name = self.name(attempt.group)?;
        if attempt.effort != Effort::TryLock
            || !self.glocks.is_shared()
            || held.iter().any(|guard| guard.name() == name)
        {
            return self.lock(attempt.group, held).await.map(Some);
        }
        let guard = self.glocks.lock_for_node_at_once(name).await?;
        if guard.is_none() {
            self.note_refusal(attempt.group);
        }
        Ok(guard.map(GroupLock::New))
    }

    /// Finds the free run in which the allocation begins, as index and length. The part that is not allocated becomes a
    /// window.
    fn find_run(&self, loaded: &mut Loaded, attempt: Attempt, request: Request, goal: u32) -> Option<(u32, u32)> {
        let Request { want, owner, layout, .. } = request;
        match (attempt.need, layout) {
            (Need::Goal, Layout::Compact) => {
                loaded.find_at(goal, GOAL_SLACK, want, owner).filter(|(_, len)| *len == want)
            }
            (Need::Goal, Layout::Append(_)) => loaded.find_at(goal, GOAL_SLACK, want, owner),
            (Need::Goal, Layout::Exact) => loaded.find_at(goal, 0, want, owner),
            (Need::Goal | Need::Chunk, Layout::Chunk(chunk, index)) => {
                let Some(start) = loaded.reserve_chunk(goal, owner, chunk) else {
                    self.candidates.note_no_chunk(attempt.group);
                    return None;
                };
                loaded.find_at(start + index, 0, want, owner).or_else(|| loaded.find(start, want, owner, true))
            }
            (Need::Run(least), _) => {
                let want = if let Layout::Append(window) = layout { window } else { want };
                let longest = loaded.find_longest(goal, want, owner, true);
                let blocks = longest.map_or(0, |(_, len)| len);
                if blocks < want {
                    self.candidates.note_longest_run(attempt.group, blocks);
                }
                longest.filter(|_| blocks >= least)
            }
            _ => {
                loaded.end_reservations();
                self.candidates.add(attempt.group);
                loaded.find(goal, want, owner, false)
            }
        }
    }

    /// Makes one attempt. The caller has locked its group.
    async fn promise_in(&self, attempt: Attempt, request: Request) -> Result<Option<Promise>, FsError> {
        let (number, Request { goal, want, owner, purpose, layout }) = (attempt.group, request);
        let group = self.enter(number).await?;
        let goal_index = group.place.index_of(goal).unwrap_or(0);
        let found = self.state(group).and_then(|mut loaded| {
            if purpose == Purpose::Dinode {
                loaded.end_windows_of_small_files(|ino| group.place.index_of(ino.addr()));
            }
            let (index, run) = self.find_run(&mut loaded, attempt, request, goal_index)?;
            let len = run.min(want);
            let has_window = purpose == Purpose::Data && !matches!(layout, Layout::Chunk(..));
            loaded.take_with_window(index, len, owner, if has_window { WINDOW_BLOCKS.max(run - len) } else { 0 });
            let generation = if purpose == Purpose::Dinode { loaded.next_generation() } else { 0 };
            Some(Promise { addr: group.place.block_at(index), group: number, index, len, generation })
        });
        if found.is_none() {
            self.exit(number);
        }
        Ok(found)
    }

    /// Cancels an unused reservation, which makes its blocks available again.
    pub fn withdraw_promise(&self, promise: &Promise) {
        if let Some(group) = self.groups.get(promise.group)
            && let Some(mut loaded) = self.state(group)
        {
            loaded.release(promise.index, promise.len);
            self.candidates.add(promise.group);
            // A running trim may have skipped these blocks.
            loaded.trim_is_whole = false;
        }
        self.exit(promise.group);
    }
}
