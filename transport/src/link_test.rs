//! Tests of the link protocol, with frames passed directly between two links.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use super::wire::Hello;
use super::*;

const A: NodeId = NodeId { slot: 1, generation: 5 };
const B: NodeId = NodeId { slot: 2, generation: 9 };
const START: Duration = Duration::from_secs(100);

fn config() -> Config {
    Config {
        versions: 1..=1,
        keepalive: Duration::from_millis(200),
        silence: Duration::from_secs(1),
        queue_bytes_max: QUEUE_BYTES_MIN,
    }
}

fn with_versions(versions: RangeInclusive<u16>) -> Config {
    Config { versions, ..config() }
}

fn outputs(link: &mut Link) -> Vec<Output> {
    std::iter::from_fn(|| link.poll_output()).collect()
}

fn frames(link: &mut Link, now: Duration) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    loop {
        let mut frame = Vec::new();
        if !link.poll_frame(now, &mut frame) {
            return all;
        }
        all.push(frame);
    }
}

fn deliver(link: &mut Link, frames: Vec<Vec<u8>>, now: Duration) -> Vec<Output> {
    for frame in frames {
        link.handle(Input::Frame(Bytes::from(frame)), now);
    }
    outputs(link)
}

/// Connects `a` to `b` and exchanges the hellos. Returns the outputs of both sides.
fn connect(a: &mut Link, b: &mut Link, now: Duration) -> (Vec<Output>, Vec<Output>) {
    a.handle(Input::Connected { peer: node_ids(a, b).1 }, now);
    b.handle(Input::Connected { peer: node_ids(a, b).0 }, now);
    let hello = frames(a, now);
    let outputs_b = deliver(b, hello, now);
    let reply = frames(b, now);
    let outputs_a = deliver(a, reply, now);
    (outputs_a, outputs_b)
}

/// The IDs of `a` and `b`, each as the other link knows it.
const fn node_ids(a: &Link, b: &Link) -> (NodeId, NodeId) {
    (b.peer(), a.peer())
}

fn pair() -> (Link, Link) {
    let (mut a, mut b) = (Link::new(config(), 10, B), Link::new(config(), 20, A));
    let (outputs_a, outputs_b) = connect(&mut a, &mut b, START);
    assert_eq!(outputs_a, [Output::Event(PeerEvent::Up { peer: B, version: 1, resumed: false })]);
    assert_eq!(outputs_b, [Output::Event(PeerEvent::Up { peer: A, version: 1, resumed: false })]);
    (a, b)
}

fn texts(outputs: &[Output]) -> Vec<&[u8]> {
    outputs
        .iter()
        .filter_map(|output| match output {
            Output::Message { bytes, .. } => Some(&**bytes),
            _ => None,
        })
        .collect()
}

fn refusal(outputs: &[Output]) -> String {
    outputs
        .iter()
        .find_map(|output| match output {
            Output::Close { reason } => Some(reason.to_string()),
            _ => None,
        })
        .unwrap_or_else(|| panic!("nobody refused: {outputs:?}"))
}

#[test]
fn queued_messages_share_one_frame() {
    let (mut a, mut b) = pair();
    for text in ["one", "two", ""] {
        a.send(B, Bytes::from(text)).unwrap();
    }
    let sent = frames(&mut a, START);
    assert_eq!(sent.len(), 1);
    assert_eq!(texts(&deliver(&mut b, sent, START)), [&b"one"[..], b"two", b""]);
}

#[test]
fn a_full_frame_is_followed_by_another() {
    let (mut a, mut b) = pair();
    for _ in 0..3 {
        a.send(B, Bytes::from(vec![7; MESSAGE_BYTES_MAX])).unwrap();
    }
    let sent = frames(&mut a, START);
    assert_eq!(sent.len(), 3);
    assert!(sent.iter().all(|frame| frame.len() <= FRAME_BYTES_MAX));
    assert_eq!(texts(&deliver(&mut b, sent, START)).len(), 3);
}

#[test]
fn a_queue_is_full_until_the_peer_acknowledges() {
    let (mut a, mut b) = pair();
    let message = Bytes::from(vec![0; 1000]);
    let mut taken = 0;
    while a.send(B, message.clone()).is_ok() {
        taken += 1;
    }
    assert_eq!(a.send(B, message.clone()), Err(SendError::Full));
    let sent = frames(&mut a, START);
    assert_eq!(texts(&deliver(&mut b, sent, START)).len(), taken);
    let reply = frames(&mut b, START);
    assert_eq!(reply.len(), 1, "so much is acknowledged at once");
    deliver(&mut a, reply, START);
    assert_eq!(a.send(B, message), Ok(()));
}

#[test]
fn oversized_message_is_rejected() {
    let (mut a, _) = pair();
    let bytes = MESSAGE_BYTES_MAX + 1;
    assert_eq!(a.send(B, Bytes::from(vec![0; bytes])), Err(SendError::TooLong { bytes }));
}

#[test]
fn reconnect_resends_only_lost_messages() {
    let (mut a, mut b) = pair();
    a.send(B, Bytes::from("arrived")).unwrap();
    let sent = frames(&mut a, START);
    assert_eq!(texts(&deliver(&mut b, sent, START)), [b"arrived"]);
    a.send(B, Bytes::from("lost")).unwrap();
    assert_eq!(frames(&mut a, START).len(), 1);
    a.handle(Input::Disconnected, START);
    assert_eq!(outputs(&mut a), [Output::Event(PeerEvent::Down { peer: B, reason: Reason::Broken })]);
    a.send(B, Bytes::from("later")).unwrap();

    let (outputs_a, outputs_b) = connect(&mut a, &mut b, START);
    assert_eq!(outputs_a, [Output::Event(PeerEvent::Up { peer: B, version: 1, resumed: true })]);
    assert_eq!(outputs_b.last(), Some(&Output::Event(PeerEvent::Up { peer: A, version: 1, resumed: true })));
    let sent = frames(&mut a, START);
    assert_eq!(texts(&deliver(&mut b, sent, START)), [&b"lost"[..], b"later"]);
}

#[test]
fn the_newest_common_version_is_used() {
    let (mut a, mut b) = (Link::new(with_versions(2..=5), 1, B), Link::new(with_versions(3..=9), 1, A));
    let (outputs_a, outputs_b) = connect(&mut a, &mut b, START);
    assert_eq!(outputs_a, [Output::Event(PeerEvent::Up { peer: B, version: 5, resumed: false })]);
    assert_eq!(outputs_b, [Output::Event(PeerEvent::Up { peer: A, version: 5, resumed: false })]);
}

#[test]
fn incompatible_versions_are_explained_on_both_sides() {
    let (mut a, mut b) = (Link::new(with_versions(1..=2), 1, B), Link::new(with_versions(3..=9), 1, A));
    let (outputs_a, outputs_b) = connect(&mut a, &mut b, START);
    assert!(refusal(&outputs_b).contains("supports 3 to 9, node 1 (generation 5) supports 1 to 2"));
    assert!(refusal(&outputs_a).contains("supports 1 to 2"));
}

#[test]
fn restart_of_peer_ends_the_stream() {
    let (mut a, mut b) = pair();
    b.send(A, Bytes::from("of the old one")).unwrap();
    let sent = frames(&mut b, START);
    assert_eq!(texts(&deliver(&mut a, sent, START)), [b"of the old one"]);
    a.send(B, Bytes::from("for the old one")).unwrap();
    let mut b = Link::new(config(), 21, A);
    let (outputs_a, outputs_b) = connect(&mut a, &mut b, START);
    assert_eq!(
        outputs_a,
        [
            Output::Event(PeerEvent::Down { peer: B, reason: Reason::Replaced }),
            Output::Event(PeerEvent::Ended { peer: B, unacknowledged: 1 }),
            Output::Event(PeerEvent::Up { peer: B, version: 1, resumed: false })
        ]
    );
    assert_eq!(outputs_b, [Output::Event(PeerEvent::Up { peer: A, version: 1, resumed: false })]);
    a.send(B, Bytes::from("new")).unwrap();
    let sent = frames(&mut a, START);
    assert_eq!(texts(&deliver(&mut b, sent, START)), [b"new"]);
}

#[test]
fn a_message_never_reaches_the_next_generation() {
    let (mut a, _) = pair();
    a.send(B, Bytes::from("for generation 9")).unwrap();
    let next = NodeId { generation: 10, ..B };
    let mut b = Link::new(config(), 1, A);
    a.handle(Input::Connected { peer: next }, START);
    b.handle(Input::Connected { peer: A }, START);
    let hello = frames(&mut b, START);
    let emitted = deliver(&mut a, hello, START);
    assert!(emitted.contains(&Output::Event(PeerEvent::Ended { peer: B, unacknowledged: 1 })), "{emitted:?}");
    let sent = frames(&mut a, START);
    assert!(texts(&deliver(&mut b, sent, START)).is_empty());
    assert_eq!(a.send(B, Bytes::from("too late")), Err(SendError::Gone));
    assert_eq!(a.send(next, Bytes::from("in time")), Ok(()));
}

#[test]
fn an_older_generation_is_refused() {
    let (mut a, _) = pair();
    let mut old = Link::new(config(), 99, A);
    a.handle(Input::Connected { peer: NodeId { generation: 8, ..B } }, START);
    old.handle(Input::Connected { peer: A }, START);
    let hello = frames(&mut old, START);
    assert_eq!(
        refusal(&deliver(&mut a, hello, START)),
        "rejected: node 2 (generation 8) was replaced by node 2 (generation 9)"
    );
    let reply = frames(&mut a, START);
    assert!(
        refusal(&deliver(&mut old, reply, START))
            .starts_with("rejected by the peer: node 2 (generation 8) was replaced")
    );
}

#[test]
fn delayed_connection_is_closed_and_stream_resumes() {
    let (mut a, mut b) = (Link::new(config(), 10, B), Link::new(config(), 20, A));
    a.handle(Input::Connected { peer: B }, START);
    let late = frames(&mut a, START);
    connect(&mut a, &mut b, START);
    a.send(B, Bytes::from("one")).unwrap();
    let sent = frames(&mut a, START);
    assert_eq!(texts(&deliver(&mut b, sent, START)), [b"one"]);

    b.handle(Input::Connected { peer: A }, START);
    let emitted = deliver(&mut b, late, START);
    assert_eq!(emitted.last(), Some(&Output::Close { reason: Reason::Replaced }));
    let (_, outputs_b) = connect(&mut a, &mut b, START);
    assert_eq!(outputs_b.last(), Some(&Output::Event(PeerEvent::Up { peer: A, version: 1, resumed: true })));
}

#[test]
fn an_older_session_is_refused() {
    let (mut a, _) = pair();
    let mut old = Link::new(config(), 19, A);
    let (outputs_old, outputs_a) = connect(&mut old, &mut a, START);
    assert_eq!(refusal(&outputs_a), "rejected: this node has seen a newer session of node 2 (generation 9)");
    assert_eq!(refusal(&outputs_old), "rejected: node 1 (generation 5) has seen a newer session of this node");
    assert_eq!(old.session(), 21);
    assert!(!outputs_a.iter().any(|output| matches!(output, Output::Event(PeerEvent::Ended { .. }))));
}

#[test]
fn expecting_a_newer_generation_ends_the_stream() {
    let (mut a, _) = pair();
    let next = NodeId { generation: 10, ..B };
    a.handle(Input::Expected { peer: next }, START);
    let emitted = outputs(&mut a);
    assert_eq!(emitted.first(), Some(&Output::Event(PeerEvent::Down { peer: B, reason: Reason::Superseded })));
    assert_eq!(emitted.last(), Some(&Output::Event(PeerEvent::Ended { peer: B, unacknowledged: 0 })));
    assert_eq!(a.peer(), next);
}

#[test]
fn reset_session_advances_past_the_one_known_to_the_peer() {
    let (_, mut b) = pair();
    let mut a = Link::new(config(), 1, B);
    connect(&mut a, &mut b, START);
    assert_eq!(a.session(), 11);
    a.handle(Input::Disconnected, START);
    b.handle(Input::Disconnected, START);
    outputs(&mut b);
    let (outputs_a, outputs_b) = connect(&mut a, &mut b, START);
    assert_eq!(outputs_a, [Output::Event(PeerEvent::Up { peer: B, version: 1, resumed: false })]);
    assert_eq!(outputs_b.last(), Some(&Output::Event(PeerEvent::Up { peer: A, version: 1, resumed: false })));
}

#[test]
fn protocol_violation_ends_the_stream_on_both_sides_and_the_next_one_works() {
    let (mut a, mut b) = pair();
    b.send(A, Bytes::from("nonsense")).unwrap();
    b.send(A, Bytes::from("behind it")).unwrap();
    let sent = frames(&mut b, START);
    for frame in sent {
        a.handle(Input::Frame(Bytes::from(frame)), START);
    }
    assert!(matches!(a.poll_output(), Some(Output::Message { .. })));
    a.handle(Input::ProtocolViolation { why: "no such lock mode: 77".into() }, START);
    let emitted = outputs(&mut a);
    assert!(texts(&emitted).is_empty(), "what stood behind it is gone");
    assert_eq!(emitted.last(), Some(&Output::Event(PeerEvent::Ended { peer: B, unacknowledged: 0 })));
    let refusal_frames = frames(&mut a, START);
    assert_eq!(refusal(&deliver(&mut b, refusal_frames, START)), "rejected by the peer: no such lock mode: 77");

    let (outputs_a, outputs_b) = connect(&mut a, &mut b, START);
    assert_eq!(outputs_a, [Output::Event(PeerEvent::Up { peer: B, version: 1, resumed: false })]);
    assert!(outputs_b.contains(&Output::Event(PeerEvent::Ended { peer: A, unacknowledged: 2 })), "{outputs_b:?}");
    b.send(A, Bytes::from("sense")).unwrap();
    let sent = frames(&mut b, START);
    assert_eq!(texts(&deliver(&mut a, sent, START)), [b"sense"]);
}

#[test]
fn idle_link_sends_keepalives() {
    let (mut a, mut b) = pair();
    let mut now = START;
    for _ in 0..50 {
        now = a.next_deadline().unwrap();
        a.handle(Input::DeadlinePassed, now);
        b.handle(Input::DeadlinePassed, now);
        let (from_a, from_b) = (frames(&mut a, now), frames(&mut b, now));
        assert_eq!((from_a.len(), from_b.len()), (1, 1));
        assert_eq!(deliver(&mut b, from_a, now), []);
        assert_eq!(deliver(&mut a, from_b, now), []);
    }
    assert!(now - START >= Duration::from_secs(9));
}

#[test]
fn peer_without_frames_times_out() {
    let (mut a, _) = pair();
    while a.is_up() {
        let now = a.next_deadline().unwrap();
        a.handle(Input::DeadlinePassed, now);
        frames(&mut a, now);
    }
    let reason = Reason::Silent(Duration::from_secs(1));
    assert_eq!(
        outputs(&mut a),
        [Output::Event(PeerEvent::Down { peer: B, reason: reason.clone() }), Output::Close { reason }]
    );
}

#[test]
fn connection_without_hello_is_closed() {
    let mut a = Link::new(config(), 1, B);
    a.handle(Input::Connected { peer: B }, START);
    let now = a.next_deadline().unwrap();
    a.handle(Input::DeadlinePassed, now);
    assert_eq!(outputs(&mut a), [Output::Close { reason: Reason::Silent(Duration::from_secs(1)) }]);
}

#[test]
fn a_keepalive_that_cannot_be_sent_is_not_due_again() {
    let (mut a, _) = pair();
    let now = a.next_deadline().unwrap();
    a.handle(Input::DeadlinePassed, now);
    assert!(a.next_deadline().unwrap() > now);
}

/// Each entry has a frame that the peer sends after its hello, and the explanation of the refusal.
#[test]
fn invalid_frames_are_refused_with_the_reason() {
    let data = |received: u64, first: u64, rest: &[u8]| {
        let mut frame = Vec::new();
        wire::encode_data_header(received, first, &mut frame);
        frame.extend_from_slice(rest);
        frame
    };
    let mut acknowledgement = Vec::new();
    wire::encode_acknowledgement(1, &mut acknowledgement);
    let mut hello = Vec::new();
    let fields = Hello { version_min: 1, version_max: 1, session: 20, session_known: 10, received: 0, count: 2 };
    wire::encode_hello(&fields, &mut hello);
    let table = [
        (vec![], "a truncated frame"),
        (vec![2, 0, 0], "a truncated frame"),
        (vec![99], "a frame of unknown type"),
        (vec![1, 0, 0, 0], "a hello of the wrong length"),
        (hello, "a frame out of order"),
        ([acknowledgement.clone(), vec![0]].concat(), "an oversized acknowledgement"),
        (acknowledgement, "acknowledged message 1, which was never sent"),
        (data(1, 1, &[]), "acknowledged message 1, which was never sent"),
        (data(0, 2, &[]), "sent message 2 after 0"),
        (data(0, 0, &[]), "sent message 0 after 0"),
        (data(0, u64::MAX, &[]), "sent message 18446744073709551615 after 0"),
        (data(0, 1, &[9]), "a message that extends beyond its frame"),
        (data(0, 1, &[9, 0, 1]), "a message that extends beyond its frame"),
    ];
    for (frame, what) in table {
        let (mut a, _) = pair();
        let emitted = deliver(&mut a, vec![frame.clone()], START);
        assert!(refusal(&emitted).contains(what), "{frame:?}: {emitted:?}");
        assert!(!a.is_up());
    }
}

#[test]
fn peer_that_lost_state_but_kept_its_session_is_refused_and_the_next_stream_works() {
    let (mut a, mut b) = pair();
    b.send(A, Bytes::from("known")).unwrap();
    let sent = frames(&mut b, START);
    deliver(&mut a, sent, START);
    let mut b = Link::new(config(), 20, A);
    let (outputs_a, _) = connect(&mut a, &mut b, START);
    assert!(refusal(&outputs_a).contains("has lost the state of its session"), "{outputs_a:?}");
    let (outputs_a, outputs_b) = connect(&mut a, &mut b, START);
    assert_eq!(outputs_a, [Output::Event(PeerEvent::Up { peer: B, version: 1, resumed: true })]);
    assert_eq!(outputs_b, [Output::Event(PeerEvent::Up { peer: A, version: 1, resumed: false })]);
    b.send(A, Bytes::from("new")).unwrap();
    let sent = frames(&mut b, START);
    assert_eq!(texts(&deliver(&mut a, sent, START)), [b"new"]);
}

#[test]
fn a_peer_that_has_gone_back_in_time_is_refused_and_the_stream_stays() {
    for is_sender in [false, true] {
        let ((mut a, mut b), (_, mut snapshot)) = (pair(), pair());
        let (sender, receiver, to) = if is_sender { (&mut b, &mut a, A) } else { (&mut a, &mut b, B) };
        sender.send(to, Bytes::from("since the snapshot")).unwrap();
        deliver(receiver, frames(sender, START), START);
        // The hellos acknowledge the message. The snapshot's next hello must not look like a delayed one.
        connect(&mut a, &mut b, START);
        snapshot.hello_count = b.hello_count;
        for _ in 0..2 {
            let (outputs_a, outputs_b) = connect(&mut a, &mut snapshot, START);
            assert!(refusal(if is_sender { &outputs_b } else { &outputs_a }).contains("has gone back in time"));
            assert!(
                !outputs_a.iter().any(|output| matches!(output, Output::Event(PeerEvent::Ended { .. }))),
                "{outputs_a:?}"
            );
        }
        // The original of a clone continues.
        b.hello_count = snapshot.hello_count;
        assert!(connect(&mut a, &mut b, START).0.contains(&Output::Event(PeerEvent::Up {
            peer: B,
            version: 1,
            resumed: true
        })));
    }
}

#[test]
fn refusal_text_is_truncated_and_free_of_control_characters() {
    let (mut a, _) = pair();
    let mut frame = vec![4];
    frame.extend_from_slice(b"\x1b[2Jline\nline");
    frame.resize(50_000, b'x');
    let emitted = refusal(&deliver(&mut a, vec![frame], START));
    assert!(emitted.len() < 600 && !emitted.contains(char::is_control), "{emitted:?}");
}
