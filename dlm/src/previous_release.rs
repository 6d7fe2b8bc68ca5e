//! The messages that only peers of release 0.5.0 need. The next release deletes this module.

use crate::lockspace::Lockspace;
use crate::name::{Class, ResourceName};
use crate::wire::Message;

impl Lockspace {
    /// Announces calls (3), payloads (2), and footprints and reclaim (1), which 0.5.0 uses only if its peers have
    /// announced them. Each announcement confirms the registration of a reserved name. This release ignores those of
    /// its peers, like any confirmation that it does not await.
    pub(crate) fn announce_features(&mut self) {
        for number in [3, 2, 1] {
            let name = ResourceName { class: Class(u8::MAX), number, generation: u64::MAX };
            self.send_all(&Message::Registered { name });
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Epoch, EpochRecord, Input, Lockspace, NodeId, Output};

    #[test]
    fn the_announcements_follow_the_marker_of_an_epoch() {
        let members = [0, 1].map(|slot| NodeId { slot, generation: 1 });
        let mut space = Lockspace::new(members[0]);
        let record = EpochRecord { epoch: Epoch(1), members: members.into(), ..EpochRecord::default() };
        space.handle(Input::Epoch(record)).unwrap();
        let Some(Output::Send { frame, .. }) = space.poll_output() else { panic!("no frame") };
        let announcement = |number: u64| [&[15, 255][..], &number.to_le_bytes(), &[255; 8]].concat();
        // The header and the marker take 13 bytes.
        assert!(frame[13..].starts_with(&[3, 2, 1].map(announcement).concat()));
    }
}
