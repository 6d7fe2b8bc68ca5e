//! The in-memory table of resources and locks. It is compact, because a million entries are common.
//!
//! One structure serves master and requester. A resource that this node masters lists the locks of all nodes; any other
//! resource lists only this node's locks. Resources and locks are stored in arenas and refer to each other by index.
//! The hash tables hold only indexes, and are never iterated.
//!
//! A vacant index is a broken invariant, which the accessors report. The `_if_present` accessors are for a scan of the
//! arena, and for an index that was kept across a step that can free its entry.

use hashbrown::HashTable;

use crate::invariant::required;
use crate::mode::Mode;
use crate::name::{LockId, ResourceName};
use crate::placement::{hash_of, mix};
use crate::value::LockValueBlock;

/// The position of a resource or lock in its arena.
pub(crate) type ArenaIndex = u32;
const NONE: ArenaIndex = ArenaIndex::MAX;

/// The master of a resource, as this node knows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Master {
    /// Not known yet. Requests go to the directory node.
    Unknown,
    /// This node.
    Here,
    /// The peer in this slot.
    Member(u16),
    /// The master has failed or is leaving. The next one rebuilds the queue from the holders' reports.
    Lost,
}

/// A resource with granted or requested locks.
#[derive(Debug)]
pub(crate) struct Resource {
    pub(crate) name: ResourceName,
    /// The lock value block (LVB) at the master, and a cached copy on other nodes.
    pub(crate) value: Option<Box<LockValueBlock>>,
    /// The number that the directory node gave to this node's mastership.
    pub(crate) term: u32,
    first: ArenaIndex,
    pub(crate) master: Master,
    /// This node has reported its locks to `master`, which has not yet committed the reports.
    pub(crate) tentative: bool,
    /// This node is the new master, and not all reports have arrived.
    pub(crate) rebuilding: bool,
    /// The victims' locks on the resource are not on record, as after a rebuild. Until all victims are fenced, they
    /// count as holding `ceiling`.
    pub(crate) awaits_fencing: bool,
    /// The strongest mode that was compatible with the survivors' locks when the resource was rebuilt.
    pub(crate) ceiling: Mode,
    /// A victim may have held the resource in a mode that writes, and no survivor's lock rules that out. No mode above
    /// NL is granted until all victims' journals are scanned.
    pub(crate) awaits_scan: bool,
    /// The master retains locks of victims on the resource.
    pub(crate) has_retained_locks: bool,
    /// The number of consecutive grants to a sole user, which triggers a migration.
    pub(crate) uses: u8,
    /// The slot of the node that was offered the mastership and has not replied.
    pub(crate) offered: Option<u16>,
    /// This node created the resource, and the directory node has not confirmed its registration.
    pub(crate) unregistered: bool,
    /// During a rebuild: `value` comes from a holder whose mode guarantees that it is current.
    pub(crate) value_is_current: bool,
}

/// A lock that is granted, requested, or both (a conversion).
#[derive(Debug)]
pub(crate) struct Lock {
    pub(crate) id: LockId,
    pub(crate) resource: ArenaIndex,
    next: ArenaIndex,
    /// The sequence number of its latest request or down-conversion.
    pub(crate) op: u32,
    /// The slot of the node that owns the lock.
    pub(crate) owner: u16,
    pub(crate) held: Option<Mode>,
    pub(crate) wanted: Option<Mode>,
    pub(crate) alternate: Option<Mode>,
    /// At the master: the mode that the blocking callbacks to the owner have covered so far.
    pub(crate) notified: Option<Mode>,
    pub(crate) try_only: bool,
    /// At the owner: the master has queued the request.
    pub(crate) queued: bool,
    /// At the owner: the caller has cancelled the request. `Cancel` is sent once the master has queued it.
    pub(crate) cancelled: bool,
}

#[derive(Debug)]
struct Arena<T> {
    entries: Vec<Option<T>>,
    free: Vec<ArenaIndex>,
}

impl<T> Default for Arena<T> {
    fn default() -> Self {
        Self { entries: Vec::new(), free: Vec::new() }
    }
}

impl<T> Arena<T> {
    fn insert(&mut self, item: T) -> Option<ArenaIndex> {
        if let Some(index) = self.free.pop() {
            *required(self.entries.get_mut(index as usize), "a free entry")? = Some(item);
            return Some(index);
        }
        let index = ArenaIndex::try_from(self.entries.len()).ok().filter(|index| *index != NONE)?;
        self.entries.push(Some(item));
        Some(index)
    }

    fn get(&self, index: ArenaIndex) -> Option<&T> {
        self.entries.get(index as usize)?.as_ref()
    }

    fn get_mut(&mut self, index: ArenaIndex) -> Option<&mut T> {
        self.entries.get_mut(index as usize)?.as_mut()
    }

    fn remove(&mut self, index: ArenaIndex) -> Option<T> {
        let item = self.entries.get_mut(index as usize)?.take()?;
        self.free.push(index);
        Some(item)
    }

    fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }
}

/// The resources and locks that this node knows of.
#[derive(Debug, Default)]
pub(crate) struct ResourceTable {
    resources: Arena<Resource>,
    by_name: HashTable<ArenaIndex>,
    locks: Arena<Lock>,
    by_id: HashTable<ArenaIndex>,
}

fn hash_of_lock(owner: u16, id: LockId) -> u64 {
    mix(id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(owner))
}

impl ResourceTable {
    pub(crate) fn resource_count(&self) -> usize {
        self.resources.len()
    }

    pub(crate) fn lock_count(&self) -> usize {
        self.locks.len()
    }

    /// The resource with this name, if it is known.
    pub(crate) fn find(&self, name: ResourceName) -> Option<ArenaIndex> {
        let is_match = |index: &ArenaIndex| self.resource(*index).is_some_and(|resource| resource.name == name);
        self.by_name.find(hash_of(name), is_match).copied()
    }

    /// Finds or creates the resource with this name. Returns `None` if all four billion indexes are in use.
    pub(crate) fn find_or_insert(&mut self, name: ResourceName) -> Option<ArenaIndex> {
        if let Some(index) = self.find(name) {
            return Some(index);
        }
        let index = self.resources.insert(Resource {
            name,
            value: None,
            term: 0,
            first: NONE,
            master: Master::Unknown,
            tentative: false,
            rebuilding: false,
            awaits_fencing: false,
            ceiling: Mode::Exclusive,
            awaits_scan: false,
            has_retained_locks: false,
            uses: 0,
            offered: None,
            unregistered: false,
            value_is_current: false,
        })?;
        let resources = &self.resources;
        self.by_name.insert_unique(hash_of(name), index, |index| {
            resources.get(*index).map_or(0, |resource| hash_of(resource.name))
        });
        Some(index)
    }

    #[track_caller]
    pub(crate) fn resource(&self, index: ArenaIndex) -> Option<&Resource> {
        required(self.resources.get(index), "a resource")
    }

    #[track_caller]
    pub(crate) fn resource_mut(&mut self, index: ArenaIndex) -> Option<&mut Resource> {
        required(self.resources.get_mut(index), "a resource")
    }

    pub(crate) fn resource_if_present(&self, index: ArenaIndex) -> Option<&Resource> {
        self.resources.get(index)
    }

    pub(crate) fn resource_mut_if_present(&mut self, index: ArenaIndex) -> Option<&mut Resource> {
        self.resources.get_mut(index)
    }

    /// Removes a resource that has no locks. Returns `None` if it has some, or has been removed before.
    pub(crate) fn remove_if_unused(&mut self, index: ArenaIndex) -> Option<Resource> {
        if self.resource_if_present(index)?.first != NONE {
            return None;
        }
        let resource = self.resources.remove(index)?;
        if let Ok(entry) = self.by_name.find_entry(hash_of(resource.name), |found| *found == index) {
            entry.remove();
        }
        Some(resource)
    }

    /// All indexes that resources have ever had. The caller must skip the vacant ones.
    pub(crate) fn resource_indexes(&self) -> std::ops::Range<ArenaIndex> {
        0..ArenaIndex::try_from(self.resources.entries.len()).unwrap_or(NONE)
    }

    pub(crate) fn find_lock(&self, owner: u16, id: LockId) -> Option<ArenaIndex> {
        let is_match = |index: &ArenaIndex| self.lock(*index).is_some_and(|lock| lock.id == id && lock.owner == owner);
        self.by_id.find(hash_of_lock(owner, id), is_match).copied()
    }

    #[track_caller]
    pub(crate) fn lock(&self, index: ArenaIndex) -> Option<&Lock> {
        required(self.locks.get(index), "a lock")
    }

    #[track_caller]
    pub(crate) fn lock_mut(&mut self, index: ArenaIndex) -> Option<&mut Lock> {
        required(self.locks.get_mut(index), "a lock")
    }

    pub(crate) fn lock_if_present(&self, index: ArenaIndex) -> Option<&Lock> {
        self.locks.get(index)
    }

    pub(crate) fn lock_mut_if_present(&mut self, index: ArenaIndex) -> Option<&mut Lock> {
        self.locks.get_mut(index)
    }

    /// Appends a lock to the resource's list, with no held or requested mode yet.
    #[track_caller]
    pub(crate) fn add_lock(&mut self, resource: ArenaIndex, owner: u16, id: LockId) -> Option<ArenaIndex> {
        self.resource(resource)?;
        let index = self.locks.insert(Lock {
            id,
            resource,
            next: NONE,
            op: 0,
            owner,
            held: None,
            wanted: None,
            alternate: None,
            notified: None,
            try_only: false,
            queued: false,
            cancelled: false,
        })?;
        let locks = &self.locks;
        self.by_id.insert_unique(hash_of_lock(owner, id), index, |index| {
            locks.get(*index).map_or(0, |lock| hash_of_lock(lock.owner, lock.id))
        });
        self.link_last(index);
        Some(index)
    }

    /// Removes a lock from its resource and from the table.
    #[track_caller]
    pub(crate) fn remove_lock(&mut self, index: ArenaIndex) -> Option<Lock> {
        self.unlink(index)?;
        let lock = self.locks.remove(index)?;
        if let Ok(entry) = self.by_id.find_entry(hash_of_lock(lock.owner, lock.id), |found| *found == index) {
            entry.remove();
        }
        Some(lock)
    }

    /// Moves a lock to the end of its resource's list. Waiting locks are served in list order.
    #[track_caller]
    pub(crate) fn move_last(&mut self, index: ArenaIndex) {
        if self.unlink(index).is_some() {
            self.link_last(index);
        }
    }

    /// The locks of a resource. The waiting ones are in order of arrival. A freed resource has none.
    pub(crate) fn locks_of(&self, resource: ArenaIndex) -> impl Iterator<Item = (ArenaIndex, &Lock)> {
        let first = self.resource_if_present(resource).map_or(NONE, |resource| resource.first);
        let entry = |index| if index == NONE { None } else { Some((index, self.lock(index)?)) };
        std::iter::successors(entry(first), move |(_, lock)| entry(lock.next))
    }

    fn link_last(&mut self, index: ArenaIndex) {
        let Some(lock) = self.lock_mut(index) else { return };
        lock.next = NONE;
        let resource = lock.resource;
        let last = self.locks_of(resource).last().map(|(last, _)| last);
        match last {
            Some(last) => {
                if let Some(last) = self.lock_mut(last) {
                    last.next = index;
                }
            }
            None => {
                if let Some(resource) = self.resource_mut(resource) {
                    resource.first = index;
                }
            }
        }
    }

    #[track_caller]
    fn unlink(&mut self, index: ArenaIndex) -> Option<()> {
        let (resource, next) = self.lock(index).map(|lock| (lock.resource, lock.next))?;
        let before = self.locks_of(resource).find(|(_, lock)| lock.next == index).map(|(before, _)| before);
        match before {
            Some(before) => self.lock_mut(before)?.next = next,
            None => self.resource_mut(resource)?.first = next,
        }
        Some(())
    }
}
