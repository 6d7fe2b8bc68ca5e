//! Reserves free blocks for staged transactions.
//!
//! A reservation exists only in memory. The bitmap changes when the transaction is applied.

use super::group::{Loaded, POOL_BLOCKS, SparseChunk, WINDOW_BLOCKS, WindowKind, is_pool};
use super::rgrps::{GroupLock, Rgrps};
use super::search::{Effort, GroupAttempt, Need};
use crate::error::{FsError, unless_unreadable};
use crate::glock::GlockGuard;
use crate::types::{BlockAddr, InodeNo};

/// Contiguous blocks that are reserved for a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BlockReservation {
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
pub(crate) enum Purpose {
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
pub(crate) enum BlockLayout {
    /// In the first space after the goal.
    Compact,
    /// Right after the goal, or else at the start of a window of this many blocks.
    Append(u32),
    /// At the goal.
    Exact,
    /// At this index of a new chunk.
    Chunk(SparseChunk, u32),
}

/// A request for up to `want` contiguous blocks.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AllocRequest {
    pub(crate) goal: BlockAddr,
    pub(crate) want: u32,
    pub(crate) owner: InodeNo,
    pub(crate) purpose: Purpose,
    pub(crate) layout: BlockLayout,
}

impl AllocRequest {
    pub(crate) fn compact(goal: BlockAddr, want: u32, owner: InodeNo, purpose: Purpose) -> Self {
        Self { goal, want: want.max(1), owner, purpose, layout: BlockLayout::Compact }
    }

    /// The size of the window after the allocated blocks. `spare` is the rest of the run that the search has found.
    fn window_blocks(&self, spare: u32) -> u32 {
        if is_pool(self.owner) {
            POOL_BLOCKS
        } else if self.purpose == Purpose::Data && !matches!(self.layout, BlockLayout::Chunk(..)) {
            WINDOW_BLOCKS.max(spare)
        } else {
            0
        }
    }

    fn window_kind(&self) -> WindowKind {
        match self.layout {
            // The goal of a file without blocks is its dinode.
            BlockLayout::Compact if self.goal == self.owner.addr() => WindowKind::SmallFile,
            BlockLayout::Compact => WindowKind::Unchanged,
            _ => WindowKind::Lasting,
        }
    }
}

impl Effort {
    /// An unreadable group fails an allocation only if no other has space.
    fn skip_unreadable<T>(self, result: Result<T, FsError>) -> Result<Option<T>, FsError> {
        if self == Self::Reread { result.map(Some) } else { unless_unreadable(result) }
    }
}

impl Rgrps {
    /// Reserves contiguous blocks for `request`: near its goal if possible, otherwise in any group, in the
    /// order of `search.rs`. The reservation of a dinode has a generation number. `held` are the glocks of the groups
    /// that the transaction has locked.
    ///
    /// # Errors
    /// `NoSpace` if no group has a free block; `Contended`; errors from reading a group.
    pub(crate) async fn reserve(
        &self,
        request: AllocRequest,
        held: &[GlockGuard<'_>],
    ) -> Result<(BlockReservation, GroupLock<'_>), FsError> {
        let first = self.near(request.goal);
        let preferred = match request.layout {
            BlockLayout::Compact | BlockLayout::Exact => Need::Run(1),
            BlockLayout::Append(window) => Need::Run(window),
            BlockLayout::Chunk(..) => Need::Chunk,
        };
        let at_goal = Some(GroupAttempt { group: first, need: Need::Goal, effort: Effort::TryLock });
        let at_goal = at_goal.filter(|attempt| self.is_worth_trying(*attempt, 1) && self.tries_goal(first, request));
        for attempt in at_goal.into_iter().chain(self.attempts(first, 1, preferred)) {
            let Some(guard) = self.lock_for(attempt, held).await? else { continue };
            if let Some(reservation) =
                attempt.effort.skip_unreadable(self.try_reserve(attempt, request).await)?.flatten()
            {
                return Ok((reservation, guard));
            }
        }
        Err(FsError::NoSpace)
    }

    /// Whether to try the goal itself, in `group`, before the search through the groups that this node holds.
    fn tries_goal(&self, group: usize, request: AllocRequest) -> bool {
        if self.is_known(group) {
            return request.purpose != Purpose::Dinode;
        }
        !self.glocks.is_shared() || request.layout == BlockLayout::Exact && self.is_probe_due(group)
    }

    /// Reserves `count` blocks of one group, not necessarily contiguous. `held` are the glocks of the groups that the
    /// transaction has locked.
    ///
    /// # Errors
    /// `NoSpace` if no group has that many; `Contended`; errors from reading a group.
    pub(crate) async fn reserve_in_one_group(
        &self,
        goal: BlockAddr,
        count: u32,
        owner: InodeNo,
        held: &[GlockGuard<'_>],
    ) -> Result<(Vec<BlockReservation>, GroupLock<'_>), FsError> {
        for attempt in self.attempts(self.near(goal), count, Need::Run(1)) {
            let Some(guard) = self.lock_for(attempt, held).await? else { continue };
            let mut found = Vec::new();
            let mut remaining = count;
            let mut at = goal;
            let ended = loop {
                if remaining == 0 {
                    return Ok((found, guard));
                }
                match self.try_reserve(attempt, AllocRequest::compact(at, remaining, owner, Purpose::Metadata)).await {
                    Ok(Some(reservation)) => {
                        remaining = remaining.saturating_sub(reservation.len);
                        at = BlockAddr(reservation.addr.0.saturating_add(u64::from(reservation.len)));
                        found.push(reservation);
                    }
                    Ok(None) => break Ok(()),
                    Err(error) => break Err(error),
                }
            };
            for reservation in &found {
                self.cancel_reservation(reservation);
            }
            attempt.effort.skip_unreadable(ended)?;
        }
        Err(FsError::NoSpace)
    }

    /// Locks the group of `attempt` for a transaction that has locked `held`. Returns `None` if a try-lock fails
    /// because a peer holds the group.
    async fn lock_for(&self, attempt: GroupAttempt, held: &[GlockGuard<'_>]) -> Result<Option<GroupLock<'_>>, FsError> {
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
    fn find_run(
        &self,
        loaded: &mut Loaded,
        attempt: GroupAttempt,
        request: AllocRequest,
        goal: u32,
    ) -> Option<(u32, u32)> {
        let AllocRequest { want, owner, layout, .. } = request;
        match (attempt.need, layout) {
            (Need::Goal, BlockLayout::Compact) => {
                loaded.find_at(goal, GOAL_SLACK, want, owner).filter(|(_, len)| *len == want)
            }
            (Need::Goal, BlockLayout::Append(_)) => loaded.find_at(goal, GOAL_SLACK, want, owner),
            (Need::Goal, BlockLayout::Exact) => loaded.find_at(goal, 0, want, owner),
            (Need::Goal | Need::Chunk, BlockLayout::Chunk(chunk, index)) => {
                let Some(start) = loaded.reserve_chunk(goal, owner, chunk) else {
                    self.candidates.note_no_chunk(attempt.group);
                    return None;
                };
                loaded.find_at(start + index, 0, want, owner).or_else(|| loaded.find(start, want, owner, true))
            }
            (Need::Run(least), _) => {
                let want = if let BlockLayout::Append(window) = layout { window } else { want };
                let longest = loaded.find_longest(goal, want, owner, true);
                let blocks = longest.map_or(0, |(_, len)| len);
                if blocks < want {
                    self.candidates.note_longest_run(attempt.group, blocks);
                }
                longest.filter(|_| blocks >= least)
            }
            _ => {
                loaded.end_soft_reservations();
                self.candidates.add(attempt.group);
                loaded.find(goal, want, owner, false)
            }
        }
    }

    /// Makes one attempt. The caller has locked its group.
    async fn try_reserve(
        &self,
        attempt: GroupAttempt,
        request: AllocRequest,
    ) -> Result<Option<BlockReservation>, FsError> {
        let number = attempt.group;
        let AllocRequest { goal, want, owner, purpose, .. } = request;
        let group = self.enter(number).await?;
        let goal_index = group.location.index_of(goal).unwrap_or(0);
        let found = self.state(group).and_then(|mut loaded| {
            if purpose == Purpose::Dinode {
                loaded.end_windows_of_small_files();
            }
            let goal_index = loaded.pool_start(owner).unwrap_or(goal_index);
            let (index, run) = self.find_run(&mut loaded, attempt, request, goal_index)?;
            let len = run.min(want);
            loaded.take(index, len, owner, request.window_blocks(run - len), request.window_kind());
            let generation = if purpose == Purpose::Dinode { loaded.next_generation() } else { 0 };
            Some(BlockReservation { addr: group.location.block_at(index), group: number, index, len, generation })
        });
        if found.is_none() {
            self.exit(number);
        }
        Ok(found)
    }

    /// Cancels an unused reservation, which makes its blocks available again.
    pub(crate) fn cancel_reservation(&self, reservation: &BlockReservation) {
        if let Some(group) = self.groups.get(reservation.group)
            && let Some(mut loaded) = self.state(group)
        {
            loaded.release(reservation.index, reservation.len);
            self.candidates.add(reservation.group);
            // A running trim may have skipped these blocks.
            loaded.trim_is_whole = false;
        }
        self.exit(reservation.group);
    }
}
