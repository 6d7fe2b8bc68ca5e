use super::*;

fn options() -> TransportOptions {
    TransportOptions { write_max_bytes: 1 << 20, background_max: 100, ..TransportOptions::default() }
}

fn offer_of(major: u32, minor: u32, flags: u64) -> Offer {
    Offer { major, minor, max_readahead: 131_072, flags }
}

fn agreed(offer: &Offer, has_locks: bool) -> (InitOut, u64) {
    match respond(offer, &options(), if has_locks { LOCKS } else { 0 }) {
        InitResponse::Agreed { reply, flags } => (reply, flags),
        other => panic!("{other:?}"),
    }
}

#[test]
fn current_kernel_negotiates_all_wanted_capabilities() {
    let (reply, flags) = agreed(&offer_of(7, 45, u64::MAX), false);
    assert_eq!((reply.major, reply.minor), (7, 45));
    assert_eq!(flags, WANTED | ACLS);
    assert_eq!(u64::from(reply.flags) | u64::from(reply.flags2) << 32, flags);
    assert_eq!((reply.max_write, reply.time_gran), (1 << 20, 1));
    assert_eq!(reply.max_pages, 2304, "any writev(2) of 1 MiB fits, at any page size");
    assert_eq!((reply.max_background, reply.congestion_threshold, reply.max_readahead), (100, 75, 131_072));
}

#[test]
fn unsafe_capabilities_are_never_requested() {
    let (_, flags) = agreed(&offer_of(7, 45, u64::MAX), true);
    let never = init::WRITEBACK_CACHE
        | init::ATOMIC_O_TRUNC
        | init::NO_OPEN_SUPPORT
        | init::HANDLE_KILLPRIV
        | init::CREATE_SUPP_GROUP
        | init::SECURITY_CTX;
    assert_eq!(init::names(flags & never), [""; 0]);
    let without = TransportOptions { acl: false, ..options() };
    assert_eq!(wanted(&without, 0, MINOR) & ACLS, 0, "lists only where they are honoured");
    assert_eq!(flags & LOCKS, LOCKS, "locks only where they are kept here");
}

#[test]
fn shared_mount_maps_direct_opens_only_from_fuse_7_41() {
    let shared = TransportOptions { shared: true, ..options() };
    let maps = |options, minor| wanted(options, init::DIRECT_IO_ALLOW_MMAP, minor) & init::DIRECT_IO_ALLOW_MMAP != 0;
    assert_eq!(wanted(&shared, LOCKS, 41) & init::DIRECT_IO_ALLOW_MMAP, 0, "the service does not want it");
    assert!(maps(&shared, 41) && !maps(&shared, 40) && maps(&options(), 40));
}

#[test]
fn a_limit_on_the_version_withholds_the_later_capabilities() {
    let offer = offer_of(7, 45, u64::MAX);
    assert_eq!(offer.limited_to(u32::MAX), offer);
    let limited = offer.limited_to(38);
    assert_eq!(
        (limited.minor, init::names(!limited.flags)),
        (38, vec!["DIRECT_IO_ALLOW_MMAP", "ALLOW_IDMAP", "HAS_SYNCFS"])
    );
}

#[test]
fn only_offered_capabilities_are_requested() {
    let (reply, flags) = agreed(&offer_of(7, 31, init::ASYNC_READ | init::WRITEBACK_CACHE), false);
    assert_eq!((reply.minor, flags, reply.flags2), (31, init::ASYNC_READ, 0));
    let (reply, _) = agreed(&offer_of(7, 99, 0), false);
    assert_eq!(reply.minor, MINOR, "a newer kernel falls back");
}

#[test]
fn newer_major_version_is_retried_and_old_versions_are_refused() {
    let reply = match respond(&offer_of(8, 0, u64::MAX), &options(), 0) {
        InitResponse::Retry(reply) => reply,
        other => panic!("{other:?}"),
    };
    assert_eq!((reply.major, reply.flags), (7, 0));
    for (major, minor) in [(7, 30), (7, 0), (6, 99), (0, 0)] {
        assert_eq!(respond(&offer_of(major, minor, u64::MAX), &options(), 0), InitResponse::TooOld);
    }
}

#[test]
fn short_and_extended_init_are_both_decoded() {
    let words = |words: &[u32]| words.iter().flat_map(|word| word.to_ne_bytes()).collect::<Vec<u8>>();
    let ext = u32::try_from(init::EXT).unwrap();
    assert_eq!(offer(&words(&[7, 31, 5, 1])), Some(Offer { major: 7, minor: 31, max_readahead: 5, flags: 1 }));
    let mut long = vec![7, 45, 5, ext, 0b1_0000];
    long.resize(16, 0);
    let flags = init::EXT | init::DIRECT_IO_ALLOW_MMAP;
    assert_eq!(offer(&words(&long)), Some(Offer { major: 7, minor: 45, max_readahead: 5, flags }));
    assert_eq!(offer(&words(&[7, 45, 5])), None);
}
