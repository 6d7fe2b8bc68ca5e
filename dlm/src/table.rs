//! Resources and locks in memory, small: a million of them is usual.
//!
//! One structure serves both ends. A resource that this node masters lists the locks of all nodes; of one that another
//! node masters, only its own. Resources and locks stand in arenas and refer to each other by index; hash tables hold
//! indexes only, and are never iterated.

use hashbrown::HashTable;

use crate::mode::Mode;
use crate::name::{LockId, ResourceName};
use crate::placement::{hash_of, mix};
use crate::value::Value;

/// Place of something in its arena.
pub(crate) type Index = u32;
const NONE: Index = Index::MAX;

/// Who keeps a resource's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Master {
    /// Nobody told us yet: ask the home.
    Unknown,
    /// We do.
    Here,
    /// The member with this slot.
    Member(u16),
    /// It has died with what it knew.
    Lost,
}

/// Something locked, or about to be.
#[derive(Debug)]
pub(crate) struct Resource {
    pub(crate) name: ResourceName,
    /// At the master the value, elsewhere what we know of it.
    pub(crate) value: Option<Box<Value>>,
    /// Which mastership of ours, as the home counts them.
    pub(crate) term: u32,
    first: Index,
    pub(crate) master: Master,
    /// We have reported our locks to `master`, which has not yet said that it keeps them.
    pub(crate) tentative: bool,
    /// We are the new master, and not all reports are in.
    pub(crate) rebuilding: bool,
    /// Rebuilt: what the dead had is not recorded. Until all of them are fenced they count as holding `ceiling`.
    pub(crate) unrecorded: bool,
    /// The strongest mode that was compatible with the survivors' locks when the resource was rebuilt.
    pub(crate) ceiling: Mode,
    /// Also no survivor's lock proves that the dead had none that writes. Until all their journals are scanned nothing
    /// is granted.
    pub(crate) unknown: bool,
    /// There are ghosts: locks of the dead that are kept for now.
    pub(crate) haunted: bool,
    /// Used so often in a row by the same node alone.
    pub(crate) uses: u8,
    /// The node in this slot may become the master, and has not answered.
    pub(crate) offered: Option<u16>,
    /// Made here, and its home has not confirmed it.
    pub(crate) unregistered: bool,
    /// While it is rebuilt: `value` comes from somebody who has to know.
    pub(crate) value_sure: bool,
}

/// One lock: held, wanted, or both (a conversion).
#[derive(Debug)]
pub(crate) struct Lock {
    pub(crate) id: LockId,
    pub(crate) resource: Index,
    next: Index,
    /// Its latest wish.
    pub(crate) op: u32,
    /// Slot of the node whose lock it is.
    pub(crate) owner: u16,
    pub(crate) held: Option<Mode>,
    pub(crate) wanted: Option<Mode>,
    pub(crate) alternate: Option<Mode>,
    /// At the master: the owner knows that somebody waits for this mode.
    pub(crate) told: Option<Mode>,
    pub(crate) try_only: bool,
    /// At the owner: the master has queued the wish.
    pub(crate) queued: bool,
    /// At the owner: it shall be taken back as soon as it is queued.
    pub(crate) cancelled: bool,
}

#[derive(Debug)]
struct Arena<T> {
    places: Vec<Option<T>>,
    free: Vec<Index>,
}

impl<T> Default for Arena<T> {
    fn default() -> Self {
        Self { places: Vec::new(), free: Vec::new() }
    }
}

impl<T> Arena<T> {
    fn insert(&mut self, item: T) -> Option<Index> {
        if let Some(index) = self.free.pop() {
            *self.places.get_mut(index as usize)? = Some(item);
            return Some(index);
        }
        let index = Index::try_from(self.places.len()).ok().filter(|index| *index != NONE)?;
        self.places.push(Some(item));
        Some(index)
    }

    fn get(&self, index: Index) -> Option<&T> {
        self.places.get(index as usize)?.as_ref()
    }

    fn get_mut(&mut self, index: Index) -> Option<&mut T> {
        self.places.get_mut(index as usize)?.as_mut()
    }

    fn remove(&mut self, index: Index) -> Option<T> {
        let item = self.places.get_mut(index as usize)?.take()?;
        self.free.push(index);
        Some(item)
    }

    fn len(&self) -> usize {
        self.places.len() - self.free.len()
    }
}

/// All that a node knows of resources and locks.
#[derive(Debug, Default)]
pub(crate) struct Table {
    resources: Arena<Resource>,
    by_name: HashTable<Index>,
    locks: Arena<Lock>,
    by_id: HashTable<Index>,
}

fn hash_of_lock(owner: u16, id: LockId) -> u64 {
    mix(id.0.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(owner))
}

impl Table {
    pub(crate) fn resource_count(&self) -> usize {
        self.resources.len()
    }

    pub(crate) fn lock_count(&self) -> usize {
        self.locks.len()
    }

    /// The resource with this name, if it is known.
    pub(crate) fn find(&self, name: ResourceName) -> Option<Index> {
        let is_it = |index: &Index| self.resource(*index).is_some_and(|resource| resource.name == name);
        self.by_name.find(hash_of(name), is_it).copied()
    }

    /// The resource with this name, made if need be. `None`: there are four billion.
    pub(crate) fn find_or_make(&mut self, name: ResourceName) -> Option<Index> {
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
            unrecorded: false,
            ceiling: Mode::Exclusive,
            unknown: false,
            haunted: false,
            uses: 0,
            offered: None,
            unregistered: false,
            value_sure: false,
        })?;
        let resources = &self.resources;
        self.by_name.insert_unique(hash_of(name), index, |index| {
            resources.get(*index).map_or(0, |resource| hash_of(resource.name))
        });
        Some(index)
    }

    pub(crate) fn resource(&self, index: Index) -> Option<&Resource> {
        self.resources.get(index)
    }

    pub(crate) fn resource_mut(&mut self, index: Index) -> Option<&mut Resource> {
        self.resources.get_mut(index)
    }

    /// Forgets a resource without locks; `None` if it has some.
    pub(crate) fn remove_if_unused(&mut self, index: Index) -> Option<Resource> {
        if self.resource(index)?.first != NONE {
            return None;
        }
        let resource = self.resources.remove(index)?;
        if let Ok(entry) = self.by_name.find_entry(hash_of(resource.name), |found| *found == index) {
            entry.remove();
        }
        Some(resource)
    }

    /// All indexes that resources have ever had; those without one are to be skipped.
    pub(crate) fn resource_indexes(&self) -> std::ops::Range<Index> {
        0..Index::try_from(self.resources.places.len()).unwrap_or(NONE)
    }

    pub(crate) fn find_lock(&self, owner: u16, id: LockId) -> Option<Index> {
        let is_it = |index: &Index| self.lock(*index).is_some_and(|lock| lock.id == id && lock.owner == owner);
        self.by_id.find(hash_of_lock(owner, id), is_it).copied()
    }

    pub(crate) fn lock(&self, index: Index) -> Option<&Lock> {
        self.locks.get(index)
    }

    pub(crate) fn lock_mut(&mut self, index: Index) -> Option<&mut Lock> {
        self.locks.get_mut(index)
    }

    /// A new lock that holds and wants nothing yet, last in its resource's list.
    pub(crate) fn add_lock(&mut self, resource: Index, owner: u16, id: LockId) -> Option<Index> {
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
            told: None,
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

    /// Forgets a lock.
    pub(crate) fn remove_lock(&mut self, index: Index) -> Option<Lock> {
        self.unlink(index)?;
        let lock = self.locks.remove(index)?;
        if let Ok(entry) = self.by_id.find_entry(hash_of_lock(lock.owner, lock.id), |found| *found == index) {
            entry.remove();
        }
        Some(lock)
    }

    /// Puts a lock behind the others of its resource: those that wait are served in the order of the list.
    pub(crate) fn move_last(&mut self, index: Index) {
        if self.unlink(index).is_some() {
            self.link_last(index);
        }
    }

    /// The locks of a resource, those that wait in the order in which they came.
    pub(crate) fn locks_of(&self, resource: Index) -> impl Iterator<Item = (Index, &Lock)> {
        let first = self.resource(resource).map_or(NONE, |resource| resource.first);
        std::iter::successors(self.lock(first).map(|lock| (first, lock)), |(_, lock)| {
            self.lock(lock.next).map(|next| (lock.next, next))
        })
    }

    fn link_last(&mut self, index: Index) {
        let Some(resource) = self.lock_mut(index).map(|lock| {
            lock.next = NONE;
            lock.resource
        }) else {
            return;
        };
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

    fn unlink(&mut self, index: Index) -> Option<()> {
        let (resource, next) = self.lock(index).map(|lock| (lock.resource, lock.next))?;
        let before = self.locks_of(resource).find(|(_, lock)| lock.next == index).map(|(before, _)| before);
        match before {
            Some(before) => self.lock_mut(before)?.next = next,
            None => self.resource_mut(resource)?.first = next,
        }
        Some(())
    }
}
