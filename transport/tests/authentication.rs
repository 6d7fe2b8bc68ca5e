//! Tests that a client without the key gets no data and cannot keep nodes from connecting.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use transport::identity::{NodeId, VolumeId};
use transport::link::{HELLO_BYTES, PeerEvent, Reason};
use transport::mesh::Mesh;
use transport::secure::{ANSWER_BYTES, Credentials, Initiator, PreSharedKey, RECORD_OVERHEAD_BYTES, REQUEST_BYTES};

use crate::nodes::{any_port, config, credentials, is_up, start};

/// A time that no test waits for.
const NEVER: Duration = Duration::from_secs(3600);
const HELLO_RECORD_BYTES: usize = HELLO_BYTES + RECORD_OVERHEAD_BYTES;

/// Reads until the other side closes.
async fn until_closed(stream: &mut TcpStream) -> Vec<u8> {
    let mut all = Vec::new();
    // A reset is a close, too.
    let _closed = stream.read_to_end(&mut all).await;
    all
}

/// Sends `bytes` to a node, shuts down the write side, and returns the reply.
async fn send_and_read(to: SocketAddr, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(to).await.unwrap();
    let _closed = stream.write_all(bytes).await;
    stream.shutdown().await.unwrap();
    until_closed(&mut stream).await
}

async fn wait_for_failed_handshakes(mesh: &Mesh, count: u64) {
    while mesh.failed_handshakes() < count {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn the_wrong_key_gets_no_byte() {
    let (mesh, _) = start(config(1, 1)).await;
    let wrong = Credentials { key: PreSharedKey([1; 32]), ..credentials(2, 1) };
    let (_, request) = Initiator::start(&wrong, 1).unwrap();
    assert_eq!(send_and_read(mesh.local_address(), &request).await, b"");
    wait_for_failed_handshakes(&mesh, 1).await;
    assert_eq!(mesh.peers(), []);
}

#[tokio::test]
async fn garbage_of_any_length_gets_no_byte() {
    let (mesh, _) = start(config(1, 1)).await;
    let lengths = [0, 1, REQUEST_BYTES - 1, REQUEST_BYTES, REQUEST_BYTES + 1, 100_000];
    for (length, refusals) in lengths.into_iter().zip(1..) {
        assert_eq!(send_and_read(mesh.local_address(), &vec![0xff; length]).await, b"", "{length} bytes");
        wait_for_failed_handshakes(&mesh, refusals).await;
    }
    assert_eq!(mesh.peers(), []);
}

#[tokio::test]
async fn idle_connections_do_not_block_a_node() {
    let mut settings = config(1, 1);
    settings.unauthenticated_max = 8;
    settings.handshake_limit = NEVER;
    let (mesh, seen) = start(settings).await;
    let mut idle = Vec::new();
    for part in 0..40 {
        let mut stream = TcpStream::connect(mesh.local_address()).await.unwrap();
        // Some clients send a few bytes that could be the start of a request.
        stream.write_all(&vec![1; part % 5]).await.unwrap();
        idle.push(stream);
    }
    let (other, _) = start(config(2, 1)).await;
    other.set_peer(mesh.node(), vec![mesh.local_address()]).unwrap();
    assert!(matches!(seen.event(is_up).await, PeerEvent::Up { peer: NodeId { slot: 2, .. }, .. }));
    // At most 8 connections remain; the older ones were closed.
    wait_for_failed_handshakes(&mesh, 40 - 8).await;
    let mut closed = 0;
    for stream in &mut idle[..40 - 8] {
        assert_eq!(until_closed(stream).await, b"");
        closed += 1;
    }
    assert_eq!(closed, 32);
}

#[tokio::test]
async fn slow_handshake_times_out() {
    let mut settings = config(1, 1);
    settings.handshake_limit = Duration::from_millis(20);
    let (mesh, _) = start(settings).await;
    let mut stream = TcpStream::connect(mesh.local_address()).await.unwrap();
    let (_, request) = Initiator::start(&credentials(2, 1), 1).unwrap();
    for byte in request {
        if stream.write_all(&[byte]).await.is_err() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    assert_eq!(until_closed(&mut stream).await, b"");
    wait_for_failed_handshakes(&mesh, 1).await;
}

/// Starts a handshake as the node of `own`. Returns the stream, the request that was sent, and the record with the
/// hello, which is not sent yet.
async fn handshake(to: SocketAddr, own: &Credentials) -> (TcpStream, Vec<u8>, Vec<u8>) {
    let (initiator, request) = Initiator::start(own, 1).unwrap();
    let mut stream = TcpStream::connect(to).await.unwrap();
    stream.write_all(&request).await.unwrap();
    let mut answer = [0; ANSWER_BYTES];
    stream.read_exact(&mut answer).await.unwrap();
    let (mut channel, _) = initiator.finish(&answer).unwrap();
    let mut hello = vec![1, 0, 0, 0];
    hello.extend_from_slice(b"lunp\x01\x00\x01\x00");
    for number in [99_u64, 0, 0, 1] {
        hello.extend_from_slice(&number.to_le_bytes());
    }
    let mut record = Vec::new();
    channel.seal(&hello, &mut record).unwrap();
    assert_eq!(record.len(), HELLO_RECORD_BYTES);
    (stream, request.to_vec(), record)
}

#[tokio::test]
async fn truncated_handshake_adds_no_peer() {
    let (mesh, _) = start(config(1, 1)).await;
    for (length, refusals) in [0, 1, 2, HELLO_RECORD_BYTES - 1].into_iter().zip(1..) {
        let (mut stream, _, record) = handshake(mesh.local_address(), &credentials(2, 1)).await;
        stream.write_all(&record[..length]).await.unwrap();
        stream.shutdown().await.unwrap();
        assert_eq!(until_closed(&mut stream).await, b"");
        wait_for_failed_handshakes(&mesh, refusals).await;
    }
    assert_eq!(mesh.peers(), []);
}

#[tokio::test]
async fn a_first_record_of_another_length_is_refused() {
    let (mesh, _) = start(config(1, 1)).await;
    let (mut stream, _, mut record) = handshake(mesh.local_address(), &credentials(2, 1)).await;
    record[1] = 0xff;
    stream.write_all(&record).await.unwrap();
    assert_eq!(until_closed(&mut stream).await, b"");
    assert_eq!(mesh.peers(), []);
}

#[tokio::test]
async fn replayed_handshake_changes_nothing() {
    let (mesh, seen) = start(config(1, 1)).await;
    let (mut genuine, request, record) = handshake(mesh.local_address(), &credentials(2, 1)).await;
    genuine.write_all(&record).await.unwrap();
    seen.event(is_up).await;

    let mut again = TcpStream::connect(mesh.local_address()).await.unwrap();
    again.write_all(&[request, record].concat()).await.unwrap();
    let answered = until_closed(&mut again).await;
    assert!(answered.len() <= ANSWER_BYTES, "an answer at most, and that is sealed");
    wait_for_failed_handshakes(&mesh, 1).await;
    assert_eq!(seen.events.lock().len(), 1, "{:?}", seen.events);
    assert_eq!(mesh.peers(), [(NodeId { slot: 2, generation: 1 }, true)]);
}

#[tokio::test]
async fn hung_node_is_down_after_the_timeout() {
    let mut settings = config(1, 1);
    settings.link.silence = Duration::from_millis(50);
    let (mesh, seen) = start(settings).await;
    let (mut stream, _, record) = handshake(mesh.local_address(), &credentials(2, 1)).await;
    stream.write_all(&record).await.unwrap();
    let reason = Reason::Silent(Duration::from_millis(50));
    seen.event(|event| matches!(event, PeerEvent::Down { reason: found, .. } if *found == reason)).await;
    until_closed(&mut stream).await;
}

#[tokio::test]
async fn dialing_an_impostor_reports_an_authentication_failure() {
    let impostor = TcpListener::bind(any_port()).await.unwrap();
    let address = impostor.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = impostor.accept().await.unwrap();
            let mut request = [0; REQUEST_BYTES];
            stream.read_exact(&mut request).await.unwrap();
            stream.write_all(&[3; 100_000]).await.unwrap();
        }
    });
    let (mesh, seen) = start(config(1, 1)).await;
    mesh.set_peer(NodeId { slot: 2, generation: 1 }, vec![address]).unwrap();
    let event = seen.event(|event| matches!(event, PeerEvent::Unreachable { .. })).await;
    let PeerEvent::Unreachable { why, .. } = event else { panic!("{event:?}") };
    assert_eq!(why, format!("{address}: authentication failed: the peer does not have this volume's key"));
}

#[tokio::test]
async fn node_with_another_key_or_volume_cannot_connect() {
    let (mesh, _) = start(config(1, 1)).await;
    let mut other_key = config(2, 1);
    other_key.credentials.key = PreSharedKey([1; 32]);
    let mut other_volume = config(2, 1);
    other_volume.credentials.volume = VolumeId([8; 16]);
    for (settings, expected) in [(other_key, "different volume key"), (other_volume, "different volume mounted")] {
        let (other, seen) = start(settings).await;
        other.set_peer(mesh.node(), vec![mesh.local_address()]).unwrap();
        let event = seen.event(|event| matches!(event, PeerEvent::Unreachable { .. })).await;
        assert!(format!("{event:?}").contains(expected), "{event:?}");
        assert_eq!(other.send(NodeId { slot: 3, generation: 1 }, Bytes::new()).ok(), None);
        other.stop();
    }
    assert_eq!(mesh.peers(), []);
}

#[tokio::test]
async fn peers_beyond_the_limit_are_refused() {
    let mut settings = config(1, 1);
    settings.peers_max = 2;
    let (mesh, seen) = start(settings).await;
    for slot in [2, 3, 4] {
        let (mut stream, _, record) = handshake(mesh.local_address(), &credentials(slot, 1)).await;
        stream.write_all(&record).await.unwrap();
        if slot == 4 {
            assert_eq!(until_closed(&mut stream).await, b"");
        } else {
            seen.event(|event| matches!(event, PeerEvent::Up { peer, .. } if peer.slot == slot)).await;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn arbitrary_bytes_get_no_reply(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let (mesh, _) = start(config(1, 1)).await;
            assert_eq!(send_and_read(mesh.local_address(), &bytes).await, b"");
            assert_eq!(mesh.peers(), []);
        });
    }
}
