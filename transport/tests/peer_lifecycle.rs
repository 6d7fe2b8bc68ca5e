//! Tests meshes whose peers join, leave, restart, change keys or are incompatible.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use bytes::Bytes;
use tokio::net::TcpListener;
use transport::identity::NodeId;
use transport::link::{MESSAGE_BYTES_MAX, PeerEvent, SendError};
use transport::mesh::PeerError;
use transport::secure::PreSharedKey;

use crate::nodes;
use crate::nodes::{INVALID_MESSAGE, config, is_up, start};

#[tokio::test]
async fn only_one_side_needs_an_address() {
    for dialer in [1, 2] {
        let (a, seen_a) = start(config(dialer, 1)).await;
        let (b, seen_b) = start(config(3 - dialer, 1)).await;
        a.set_peer(b.node(), vec![b.local_address()]).unwrap();
        seen_b.event(is_up).await;
        b.send(a.node(), Bytes::from("to a")).unwrap();
        a.send(b.node(), Bytes::from("to b")).unwrap();
        seen_a.wait(|seen| seen.texts() == ["to a"]).await;
        seen_b.wait(|seen| seen.texts() == ["to b"]).await;
    }
}

#[tokio::test]
async fn messages_wait_until_the_handler_admits_a_connection() {
    let ((a, seen_a), (b, seen_b)) = (start(config(1, 1)).await, start(config(2, 1)).await);
    *seen_a.refusals.lock() = 3;
    a.set_peer(b.node(), vec![b.local_address()]).unwrap();
    a.send(b.node(), Bytes::from("held")).unwrap();
    seen_b.wait(|seen| seen.texts() == ["held"]).await;
    assert_eq!(*seen_a.refusals.lock(), 0);
}

#[tokio::test]
async fn unreachable_address_falls_back_to_the_next() {
    let unused_address = {
        let listener = TcpListener::bind(nodes::any_port()).await.unwrap();
        listener.local_addr().unwrap()
    };
    let ((a, _), (b, seen_b)) = (start(config(1, 1)).await, start(config(2, 1)).await);
    let (c, seen_c) = start(config(3, 1)).await;
    // The address of another node is skipped too.
    a.set_peer(b.node(), vec![unused_address, c.local_address(), b.local_address()]).unwrap();
    seen_b.event(is_up).await;
    assert!(seen_c.events.lock().is_empty());
}

#[tokio::test]
async fn next_generation_gets_no_messages_of_the_previous_one() {
    let ((a, seen_a), (b, _)) = (start(config(1, 1)).await, start(config(2, 1)).await);
    a.set_peer(b.node(), vec![b.local_address()]).unwrap();
    seen_a.event(is_up).await;
    b.stop();
    seen_a.event(|event| matches!(event, PeerEvent::Down { .. })).await;
    a.send(b.node(), Bytes::from("for the old one")).unwrap();

    let (next, seen_next) = start(config(2, 2)).await;
    next.set_peer(a.node(), vec![a.local_address()]).unwrap();
    seen_a.event(|event| *event == PeerEvent::Ended { peer: b.node(), unacknowledged: 1 }).await;
    assert_eq!(a.send(b.node(), Bytes::from("too late")), Err(SendError::Gone));
    a.send(next.node(), Bytes::from("for the new one")).unwrap();
    seen_next.wait(|seen| !seen.texts().is_empty()).await;
    assert_eq!(seen_next.texts(), ["for the new one"]);
    assert_eq!(a.set_peer(b.node(), vec![]), Err(PeerError::Older(next.node())));
}

#[tokio::test]
async fn old_generation_learns_that_it_was_replaced() {
    let ((a, _), (b, seen_b)) = (start(config(1, 1)).await, start(config(2, 1)).await);
    a.set_peer(NodeId { slot: 2, generation: 2 }, vec![]).unwrap();
    b.set_peer(a.node(), vec![a.local_address()]).unwrap();
    let event = seen_b.event(|event| matches!(event, PeerEvent::Unreachable { .. })).await;
    assert!(format!("{event:?}").contains("node 2 (generation 1) was replaced"), "{event:?}");
}

#[tokio::test]
async fn removed_peer_begins_a_new_stream() {
    let ((a, seen_a), (b, seen_b)) = (start(config(1, 1)).await, start(config(2, 1)).await);
    a.set_peer(b.node(), vec![b.local_address()]).unwrap();
    a.send(b.node(), Bytes::from("one")).unwrap();
    seen_b.wait(|seen| seen.texts() == ["one"]).await;
    a.remove_peer(2);
    assert_eq!(a.send(b.node(), Bytes::from("nobody")), Err(SendError::Gone));
    a.set_peer(b.node(), vec![b.local_address()]).unwrap();
    a.send(b.node(), Bytes::from("two")).unwrap();
    seen_b.wait(|seen| seen.texts() == ["one", "two"]).await;
    seen_b.event(|event| matches!(event, PeerEvent::Ended { .. })).await;
    assert!(!seen_a.events.lock().iter().any(|event| matches!(event, PeerEvent::Ended { .. })));
}

#[tokio::test]
async fn incompatible_versions_are_reported_on_both_sides() {
    let mut old = config(1, 1);
    old.link.versions = 1..=2;
    let mut new = config(2, 1);
    new.link.versions = 3..=4;
    let ((a, seen_a), (b, seen_b)) = (start(old).await, start(new).await);
    a.set_peer(b.node(), vec![b.local_address()]).unwrap();
    for (seen, expected) in [(&seen_a, "supports 1 to 2"), (&seen_b, "supports 3 to 4")] {
        let event = seen.event(|event| matches!(event, PeerEvent::Unreachable { .. })).await;
        assert!(format!("{event:?}").contains(expected), "{event:?}");
    }
}

#[tokio::test]
async fn protocol_violation_ends_the_stream_and_its_sender_gets_the_reason() {
    let ((a, seen_a), (b, seen_b)) = (start(config(1, 1)).await, start(config(2, 1)).await);
    a.set_peer(b.node(), vec![b.local_address()]).unwrap();
    a.send(b.node(), Bytes::from_static(INVALID_MESSAGE)).unwrap();
    a.send(b.node(), Bytes::from("behind it")).unwrap();
    let event = seen_a.event(|event| matches!(event, PeerEvent::Down { .. })).await;
    assert!(format!("{event:?}").contains("no such lock mode: 77"), "{event:?}");
    for seen in [&seen_a, &seen_b] {
        seen.event(|event| matches!(event, PeerEvent::Ended { .. })).await;
    }
    a.send(b.node(), Bytes::from("sense")).unwrap();
    seen_b.wait(|seen| seen.texts() == ["sense"]).await;
}

#[tokio::test]
async fn full_queue_drains_once_the_peer_connects() {
    let mut small = config(1, 1);
    small.link.queue_bytes_max = 0; // the smallest
    let (a, _) = start(small).await;
    let b = NodeId { slot: 2, generation: 1 };
    a.set_peer(b, vec![]).unwrap();
    let message = Bytes::from(vec![7; MESSAGE_BYTES_MAX]);
    let mut sent = 0;
    while a.send(b, message.clone()).is_ok() {
        sent += 1;
    }
    assert_eq!(a.send(b, message.clone()), Err(SendError::Full));
    let (other, seen) = start(config(2, 1)).await;
    other.set_peer(a.node(), vec![a.local_address()]).unwrap();
    a.wait_for_space(b, message.len()).await.unwrap();
    a.send(b, message.clone()).unwrap();
    seen.wait(|seen| seen.texts().len() == sent + 1).await;
    assert_eq!(
        a.wait_for_space(b, MESSAGE_BYTES_MAX + 1).await,
        Err(SendError::TooLong { bytes: MESSAGE_BYTES_MAX + 1 })
    );
}

#[tokio::test]
async fn wait_for_space_fails_when_the_peer_is_gone() {
    let (a, _) = start(config(1, 1)).await;
    let b = |generation| NodeId { slot: 2, generation };
    a.set_peer(b(1), vec![]).unwrap();
    let fill = |node| {
        while a.send(node, Bytes::from(vec![7; 1000])).is_ok() {}
        let waiting = a.clone();
        tokio::spawn(async move { waiting.wait_for_space(node, 1000).await })
    };
    let waiting = fill(b(1));
    tokio::task::yield_now().await;
    a.set_peer(b(2), vec![]).unwrap();
    assert_eq!(waiting.await.unwrap(), Err(SendError::Gone));

    let waiting = fill(b(2));
    tokio::task::yield_now().await;
    a.remove_peer(2);
    assert_eq!(waiting.await.unwrap(), Err(SendError::Gone));
}

#[tokio::test]
async fn wrong_peers_are_refused() {
    let (a, _) = start(config(1, 1)).await;
    assert_eq!(a.set_peer(NodeId { slot: 1, generation: 9 }, vec![]), Err(PeerError::Own(1)));
    assert_eq!(a.send(NodeId { slot: 2, generation: 1 }, Bytes::new()), Err(SendError::Gone));
    assert_eq!(a.peers(), []);
}

#[tokio::test]
async fn a_retired_key_loses_its_connection_and_the_stream_resumes_with_the_new_one() {
    let ((a, seen_a), (b, seen_b)) = (start(config(1, 1)).await, start(config(2, 1)).await);
    let (old, new) = (PreSharedKey(nodes::KEY), PreSharedKey([43; 32]));
    b.set_keys(new.clone(), Some(old));
    a.set_peer(b.node(), vec![b.local_address()]).unwrap();
    a.send(b.node(), Bytes::from("before")).unwrap();
    seen_b.wait(|seen| seen.texts() == ["before"]).await;

    b.set_keys(new.clone(), None);
    seen_a.event(|event| matches!(event, PeerEvent::Down { .. })).await;
    a.send(b.node(), Bytes::from("after")).unwrap();
    seen_a.event(|event| matches!(event, PeerEvent::Unreachable { why, .. } if why.contains("key"))).await;
    assert_eq!(seen_b.texts(), ["before"]);
    a.set_keys(new, None);
    seen_b.wait(|seen| seen.texts() == ["before", "after"]).await;
}
