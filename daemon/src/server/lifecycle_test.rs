use super::Action::{self, *};
use super::DaemonEvent::{self, *};
use super::{Ending, Lifecycle};

fn actions(events: &[DaemonEvent]) -> Vec<Action> {
    let mut lifecycle = Lifecycle::default();
    events.iter().flat_map(|event| lifecycle.handle(*event)).collect()
}

/// The actions after the volume has been closed.
fn closing(is_transferred: bool, is_clean: bool, is_restart: bool, is_evicted: bool) -> Vec<Action> {
    let closed = VolumeClosed { is_clean, is_restart, is_evicted };
    let mut all = actions(&[Attached { can_transfer: true }, SessionEnded { is_transferred }, closed, Signal, closed]);
    assert_eq!(all.remove(0), CloseVolume { is_transferred });
    all
}

fn end(has_unmounted: bool, ending: Ending, is_clean: bool) -> [Action; 4] {
    [RecordOutcome { has_unmounted }, DismissGuardian(ending), Leave { is_clean }, Exit(ending)]
}

#[test]
fn each_signal_unmounts_even_after_an_eviction() {
    let events = [Attached { can_transfer: true }, Signal, Evicted, Evicted, Signal];
    assert_eq!(actions(&events), [Thaw, Unmount, Thaw, TransferConnection, Thaw, Unmount]);
}

#[test]
fn an_evicted_daemon_aborts_once_and_only_when_the_caches_expire() {
    let attached = Attached { can_transfer: false };
    assert_eq!(actions(&[attached, Evicted]), [Thaw]);
    assert_eq!(actions(&[attached, CachesExpire]), []);
    assert_eq!(actions(&[attached, Evicted, CachesExpire, CachesExpire]), [Thaw, Abort]);
    assert_eq!(actions(&[attached, CachesExpire, Evicted, CachesExpire]), [Thaw, Abort]);
}

#[test]
fn a_signal_does_not_overtake_the_invalidation() {
    let events = [Attached { can_transfer: false }, Evicted, Signal, CachesExpire];
    assert_eq!((actions(&events[..3]), actions(&events)), (vec![Thaw], vec![Thaw, Unmount]));
}

#[test]
fn a_failed_attach_still_closes_the_volume() {
    assert_eq!(actions(&[SessionEnded { is_transferred: false }]), [CloseVolume { is_transferred: false }]);
}

#[test]
fn only_a_clean_unmount_is_recorded_as_one() {
    assert_eq!(closing(false, true, false, false), end(true, Ending::Unmounted, true));
    assert_eq!(closing(false, false, false, false), end(false, Ending::Unmounted, false));
}

#[test]
fn only_a_clean_end_writes_a_restart_note_or_releases_the_locks() {
    assert_eq!(
        closing(true, true, true, false),
        [&[WriteRestartNote][..], &end(false, Ending::Restart, true)].concat()
    );
    assert_eq!(closing(true, false, true, false), end(false, Ending::Restart, false));
    assert_eq!(closing(true, true, false, true), [&[ReleaseLocks][..], &end(false, Ending::Evicted, true)].concat());
    assert_eq!(closing(true, false, false, true), end(false, Ending::Evicted, false));
}
