//! Ships the operations that change nothing. Each returns `None` if the caller must run the operation itself.

use super::wire::{ENTRIES_MAX, Query, Reply, is_ordinary};
use crate::dir::Link;
use crate::error::FsError;
use crate::fs::Fs;
use crate::glock::service::{Mode, Name};
use crate::ops::glimpse::{self, InodeStat};
use crate::types::grant_seq::GrantSeq;
use crate::types::{Attr, DirEntry, InodeNo};

/// How often a lookup is shipped while peers keep replacing its entry.
const LOOKUPS_MAX: usize = 3;

impl Fs {
    fn decode_stat(&self, ino: InodeNo, stat: &[u8]) -> Option<InodeStat> {
        glimpse::decode(stat, ino, self.block_size_bytes())
    }

    /// Ships a query for entries of `dir`.
    async fn query_entries(&self, dir: InodeNo, query: Query<'_>) -> Result<Option<Reply>, FsError> {
        let reply = self.query(dir, query).await?;
        if reply.is_some() {
            self.outdate_kernel_cache(dir).await;
        }
        Ok(reply)
    }

    pub(in crate::fs) async fn ship_getattr(&self, ino: InodeNo) -> Result<Option<Attr>, FsError> {
        let Some(Reply::Bytes(stat)) = self.query(ino, Query::Getattr).await? else { return Ok(None) };
        Ok(self.decode_stat(ino, &stat).map(|stat| stat.attr))
    }

    /// Checks that a file may be opened for writing.
    pub(in crate::fs) async fn ship_open(&self, ino: InodeNo) -> Result<Option<()>, FsError> {
        self.volume.check_writable()?;
        let reply = self.query(ino, Query::Getattr).await?;
        Ok(matches!(reply, Some(Reply::Bytes(stat)) if glimpse::is_changeable(&stat)).then_some(()))
    }

    pub(in crate::fs) async fn ship_getxattr(&self, ino: InodeNo, name: &[u8]) -> Result<Option<Vec<u8>>, FsError> {
        let reply = if name == b"system.posix_acl_access" && self.lacks_acl(ino) {
            Some(Reply::NotFound)
        } else if is_ordinary(name) {
            self.query(ino, Query::Getxattr(name)).await?
        } else {
            None
        };
        // The kernel would cache an ACL until the next invalidation.
        if reply.is_some() && name.starts_with(b"system.") {
            self.volume.glocks.begin_invalidation(Name::inode(ino), Mode::Unlocked).run().await;
        }
        match reply {
            Some(Reply::Bytes(value)) => Ok(Some(value)),
            Some(Reply::NotFound) => Err(FsError::NoAttribute),
            _ => Ok(None),
        }
    }

    /// Makes the peers' changes of `ino` durable.
    pub(in crate::fs) async fn ship_sync(&self, ino: InodeNo) -> Result<Option<()>, FsError> {
        Ok(matches!(self.query(ino, Query::Sync).await?, Some(Reply::Done(_))).then_some(()))
    }

    pub(in crate::fs) async fn ship_links(
        &self,
        dir: InodeNo,
        names: &[&[u8]],
    ) -> Result<Option<Vec<Option<Link>>>, FsError> {
        if names.len() > ENTRIES_MAX || !names.iter().all(|name| is_ordinary(name)) {
            return Ok(None);
        }
        Ok(match self.query_entries(dir, Query::Links(names.to_vec())).await? {
            Some(Reply::Links(links)) if links.len() == names.len() => Some(links),
            _ => None,
        })
    }

    /// Emits the entries after the cookie `after`, each with the directory's attributes. The result is the cookie
    /// after which the caller must continue, or `None` if the listing is complete.
    pub(in crate::fs) async fn ship_readdir(
        &self,
        dir: InodeNo,
        mut after: u64,
        emit: &mut (dyn FnMut(&DirEntry, &Attr) -> bool + Send),
    ) -> Result<Option<u64>, FsError> {
        // The server does not update the access time.
        while self.may_ship(dir)
            && !self.records_each_access(true)
            && let Some(Reply::Entries { stat, entries }) =
                Box::pin(self.query_entries(dir, Query::Readdir { after })).await?
            && let Some(stat) = self.decode_stat(dir, &stat)
        {
            if !entries.iter().all(|entry| emit(entry, &stat.attr)) || entries.len() < ENTRIES_MAX {
                return Ok(None);
            }
            after = entries.last().map_or(after, |entry| entry.cookie);
        }
        Ok(Some(after))
    }

    /// Takes a reference to the inode of an entry. That is safe only if the entry still exists after this node has
    /// begun to keep peers from freeing the inode, so the first lookup of an inode takes two calls.
    pub(in crate::fs) async fn ship_lookup(&self, dir: InodeNo, name: &[u8]) -> Result<Option<Attr>, FsError> {
        let (volume, glocks) = (&self.volume, &self.volume.glocks);
        // The reference from the previous call, and the attributes that this node has read since.
        let mut previous: Option<(Link, _, Option<InodeStat>)> = None;
        for _ in (0..LOOKUPS_MAX).filter(|_| is_ordinary(name)) {
            let began = volume.cache.grant_counter().now();
            let (link, stat) = match self.query_entries(dir, Query::Lookup(name)).await? {
                Some(Reply::Entry { link, stat }) => (link, self.decode_stat(link.ino, &stat)),
                Some(Reply::NotFound) => return Err(FsError::NotFound),
                _ => return Ok(None),
            };
            let held = volume.refs.hold(link.ino);
            let found = match (stat, &previous) {
                (Some(stat), _) if self.has_pinned(link.ino, began).await? => Some(stat),
                (_, Some((before, _, stat))) if *before == link => *stat,
                _ => None,
            };
            if let Some(found) = found.filter(|found| found.formal == link.formal) {
                volume.note_entry(link.ino, dir, name);
                if stat.is_some() {
                    self.follow_directory(dir, &found);
                }
                held.keep();
                return Ok(Some(found.attr));
            }
            let own_stat = if stat.is_some() && !glocks.has(Name::inode(link.ino), Mode::Shared) {
                glimpse::pin(volume, link.ino).await?;
                None
            } else {
                // A peer may have freed the inode, and then the block holds anything.
                match glimpse::stat_entry(volume, link).await {
                    Err(FsError::Stale | FsError::Corrupt { .. }) => return Ok(None),
                    stat => Some(stat?),
                }
            };
            previous = Some((link, held, own_stat));
        }
        Ok(None)
    }

    /// Whether the node has held the iopen glock of `ino` since `began`. It then keeps it while `ino` has a reference.
    async fn has_pinned(&self, ino: InodeNo, began: GrantSeq) -> Result<bool, FsError> {
        let (glocks, name) = (&self.volume.glocks, Name::iopen(ino));
        if mutant!(ShippedLookupWithoutIopen) {
            return Ok(true);
        }
        let Some(_guard) = glocks.lock_if_granted(name, Mode::Shared).await? else { return Ok(false) };
        self.volume.refs.mark_iopen(ino);
        Ok(glocks.grant_seq(name) <= began)
    }
}
