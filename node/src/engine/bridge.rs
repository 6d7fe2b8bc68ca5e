//! Maps the filesystem's glocks and journal owners to lock manager resources and subjects. The shared-mount code in
//! `fuse-mount` also converts between the two.

use dlm::{Class, ResourceName, Subject, Subjects};
use fs_core::glock::service::{self, Name};
use fs_core::journal::owner::{Owner, Owners};

/// The lock manager's resource for a glock.
#[must_use]
pub(crate) const fn resource(name: Name) -> ResourceName {
    let name = name.resource();
    ResourceName { class: Class(name.kind as u8), number: name.number, generation: 0 }
}

/// The lock manager's mode for a glock mode; `None` for unlocked.
#[must_use]
pub(crate) const fn mode(mode: service::Mode) -> Option<dlm::Mode> {
    match mode {
        service::Mode::Unlocked => None,
        service::Mode::Shared => Some(dlm::Mode::ProtectedRead),
        service::Mode::Exclusive => Some(dlm::Mode::Exclusive),
    }
}

/// Converts the glocks that cover a journal's blocks to the subjects that the lock manager blocks until the replay.
#[must_use]
pub(crate) fn subjects(owners: &Owners) -> Subjects {
    match owners {
        Owners::All => Subjects::All,
        Owners::These(owners) => Subjects::Some(owners.iter().map(subject).collect()),
    }
}

fn subject(owner: &Owner) -> Subject {
    let kind = if mutant!(JournalLocksMisnamed) { 0 } else { owner.kind().0 };
    Subject { class: Class(kind), number: owner.number().0 }
}

#[cfg(test)]
mod tests {
    use fs_core::journal::owner::OwnerKind;
    use fs_core::types::addr::{BlockAddr, InodeNo};

    use super::*;

    /// If these differed, recovery would block a resource that no node requests, and leave a failed node's changes
    /// unprotected.
    #[test]
    fn journal_owners_map_to_the_subjects_of_their_glocks() {
        let ino = InodeNo::new(4711).unwrap();
        for (owner, name) in [
            (Owner::new(OwnerKind::INODE, ino.addr()), Name::inode(ino)),
            (Owner::new(OwnerKind::RGRP, BlockAddr(17)), Name::rgrp(17)),
        ] {
            assert_eq!(subject(&owner), resource(name).subject());
        }
        let mut owners = Owners::default();
        owners.insert(Owner::UNKNOWN);
        assert_eq!(subjects(&owners), Subjects::All);
    }

    #[test]
    fn mode_conversion_preserves_the_order_of_modes() {
        let all = [service::Mode::Shared, service::Mode::Exclusive];
        for (a, b) in all.iter().flat_map(|a| all.iter().map(move |b| (*a, *b))) {
            let (dlm_a, dlm_b) = (mode(a).unwrap(), mode(b).unwrap());
            assert_eq!(a.covers(b), dlm_a.covers(dlm_b), "{a:?}, {b:?}");
        }
    }
}
