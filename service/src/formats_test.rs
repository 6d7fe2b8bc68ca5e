//! Tests the parsers of definitions, the catalog and the published status.

use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use crate::catalog::{CATALOG_MAX_BYTES, Catalog, Change, Key, SERVICES_MAX};
use crate::definition::{Address, COMMAND_MAX_BYTES, Check, Definition, Program};
use crate::edit::Edit;
use crate::status::{Cause, Phase, Status, StatusEntry};

/// The first stored format. Later releases must read it.
const STORED: &str = r#"{"version":1,"revision":2,"services":[{"definition":{"name":"web","nodes":["a","b"],"addresses":["192.0.2.80/24"],"failback":true,"check":"tcp://localhost:80","program":{"unit":"apache2"}},"enabled":true,"moved_to":"b","moved_at":2,"reset_at":2}]}"#;
/// The second one.
const EXTENDED: &str = r#"{"version":2,"revision":2,"services":[{"definition":{"name":"a","nodes":[],"addresses":[],"failback":true,"check":null,"program":{"command":["x"]}},"enabled":true,"moved_to":null,"moved_at":0,"reset_at":2}],"volume":"0f","options":{"a":{"after":[],"user":"u","env":{"A":"b"},"start_timeout_ms":null,"stop_timeout_ms":90000,"check_interval_ms":null,"failback_delay_ms":null}},"standby":["n1"],"handover":["b"]}"#;

fn adding(name: &str, program: Program) -> Change {
    let (nodes, addresses) = Default::default();
    Change::Add(Definition { name: name.to_owned(), nodes, addresses, failback: true, check: None, program })
}

#[test]
fn the_stored_format_is_stable_and_newer_versions_are_refused() {
    let catalog = Catalog::decode(STORED.as_bytes()).unwrap();
    assert_eq!(catalog.services[0].moved_to.as_deref(), Some("b"));
    assert_eq!(catalog.encode().unwrap(), STORED.as_bytes());
    let extended = Catalog::decode(EXTENDED.as_bytes()).unwrap();
    assert_eq!(extended.options(&extended.services[0]).stop_timeout().as_secs(), 90);
    assert_eq!(extended.encode().unwrap(), EXTENDED.as_bytes());
    assert!(Catalog::decode(br#"{"version":3}"#).unwrap_err().to_string().contains("newer release"));
}

#[test]
fn the_status_encoding_is_stable() {
    let entry =
        StatusEntry { phase: Phase::Running, is_sticky: true, cause: Some(Cause::Exit), ..StatusEntry::default() };
    let status = Status { is_available: true, revision: 7, entries: [(Key::of("123456789"), entry)].into() };
    assert_eq!(status.encode(), [1, 1, 7, 0, 0, 0, 0, 0, 0, 0, 0x83, 0x92, 0x06, 0xe3, 0x2b]);
}

#[test]
fn changes_beyond_the_limits_or_in_conflict_are_refused() {
    let stored = Catalog::decode(STORED.as_bytes()).unwrap();
    let command = |bytes| Program::Command(vec!["x".repeat(bytes)]);
    for (change, reason) in [
        (adding("other", Program::Unit("apache2.service".to_owned())), "already belongs"),
        (adding("other", Program::Unit("--force".to_owned())), "invalid unit"),
        (adding("other", command(COMMAND_MAX_BYTES)), "exceeds"),
        (adding("other", command(0)), "empty"),
        (Change::Move { name: "web".to_owned(), node: "c".to_owned() }, "may not run on c"),
    ] {
        assert!(stored.edited(&Edit::Change(change)).unwrap_err().to_string().contains(reason), "{reason}");
    }
    let add =
        |catalog: Catalog, index| catalog.edited(&Edit::Change(adding(&format!("s{index}"), command(4000)))).unwrap();
    let full = (0..SERVICES_MAX).fold(Catalog::default(), add);
    assert!(full.edited(&Edit::Change(adding("more", command(1)))).unwrap_err().to_string().contains("at most"));
    assert!(full.encode().is_err() && Catalog::decode(&[b' '; CATALOG_MAX_BYTES + 1]).is_err());
}

#[test]
fn only_addresses_that_can_move_are_accepted() {
    for good in ["192.0.2.80/24", "192.0.2.0/32", "192.0.2.0/31", "2001:db8::80/64"] {
        assert_eq!(good.parse::<Address>().unwrap().to_string(), good);
    }
    let bad =
        "192.0.2.1 192.0.2.1/0 192.0.2.1/33 192.0.2.0/24 192.0.2.255/24 127.0.0.2/8 224.0.0.1/24 ::/64 fe80::1/64";
    bad.split(' ').for_each(|bad| assert!(bad.parse::<Address>().is_err(), "{bad}"));
}

#[test]
fn a_check_is_a_url_only_if_it_starts_with_a_scheme() {
    let Ok(Check::Connect { host, port, request }) = "http://[2001:db8::1]/a?b".parse() else { panic!() };
    assert_eq!((host.as_str(), port), ("2001:db8::1", 80));
    assert!(request.unwrap().starts_with("GET /a?b HTTP/1.0\r\nHost: [2001:db8::1]\r\n"));
    assert_eq!("tcp://db:5432".parse(), Ok(Check::Connect { host: "db".to_owned(), port: 5432, request: None }));
    assert_eq!("curl https://a/".parse(), Ok(Check::Shell("curl https://a/".to_owned())));
    for bad in ["", "tcp://db", "http://", "http://a:0/", "http://a/b c", "http://u@a/", "https://a/"] {
        assert!(bad.parse::<Check>().is_err(), "{bad}");
    }
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::with_cases(1000) })]

    #[test]
    fn a_damaged_catalog_is_refused_or_valid(
        stored in prop::sample::select(&[STORED, EXTENDED][..]),
        edits in prop::collection::vec((0..EXTENDED.len(), prop_oneof![any::<u8>(), b'.'..=b'9']), 1..3),
    ) {
        let mut bytes = stored.as_bytes().to_vec();
        edits.into_iter().for_each(|(at, byte)| bytes[at % stored.len()] = byte);
        match Catalog::decode(&bytes) {
            Ok(catalog) => prop_assert_eq!(Catalog::decode(&catalog.encode().unwrap()), Ok(catalog)),
            Err(error) => prop_assert!(!error.to_string().contains(char::is_control)),
        }
    }

    #[test]
    fn any_argument_survives_storage(words in prop::collection::vec("[^\0]{1,20}", 1..5)) {
        let catalog = Catalog::default().edited(&Edit::Change(adding("app", Program::Command(words)))).unwrap();
        prop_assert_eq!(Catalog::decode(&catalog.encode().unwrap()), Ok(catalog));
    }

    #[test]
    fn a_url_cannot_add_lines_to_the_request(text in "(http|tcp)://[a\\[\\]:1]{0,6}(/[a /\r\né]{0,6})?") {
        match text.parse() {
            Ok(Check::Connect { request, .. }) => prop_assert!(request.is_none_or(|request| request.lines().count() == 4)),
            Ok(Check::Shell(_)) => prop_assert!(false, "a URL reached the shell"),
            Err(error) => prop_assert!(!error.to_string().contains(char::is_control)),
        }
    }

    #[test]
    fn an_accepted_address_round_trips(text in "([0-9]{1,3}(\\.[0-9]{1,2}){3}|[0-9a-f]{0,4}::[0-9]{0,2})/[0-9]{0,3}") {
        if let Ok(address) = text.parse::<Address>() {
            prop_assert_eq!(address.to_string().parse(), Ok(address));
        }
    }

    #[test]
    fn any_status_bytes_are_refused_or_round_trip(rest in prop::collection::vec(any::<u8>(), 0..96)) {
        if let Some(status) = Status::decode(&[&[1], &rest[..]].concat()) {
            prop_assert_eq!(Status::decode(&status.encode()), Some(status));
        }
    }
}
