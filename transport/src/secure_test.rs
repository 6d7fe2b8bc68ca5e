//! Tests of the handshake and of record encryption.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use super::*;

const A: NodeId = NodeId { slot: 1, generation: 3 };
const B: NodeId = NodeId { slot: 2, generation: 7 };

fn credentials_of(node: NodeId) -> Credentials {
    Credentials { key: PreSharedKey([5; 32]), volume: VolumeId([9; 16]), node }
}

fn channels() -> (Channel, Channel) {
    let (a, b) = (credentials_of(A), credentials_of(B));
    let (initiator, request) = Initiator::start(&a, B.slot).unwrap();
    let answer = answer(&b, &request).unwrap();
    let (channel_b, node) = answer.outcome.ok().unwrap();
    assert_eq!(node, A);
    let (channel_a, node) = initiator.finish(&answer.bytes).unwrap();
    assert_eq!(node, B);
    (channel_a, channel_b)
}

fn sealed(channel: &mut Channel, frame: &[u8]) -> Vec<u8> {
    let mut record = Vec::new();
    channel.seal(frame, &mut record).unwrap();
    let length = u16::from_le_bytes(*record.first_chunk().unwrap());
    assert_eq!(usize::from(length) + LENGTH_BYTES, record.len());
    record.split_off(LENGTH_BYTES)
}

#[test]
fn handshake_identifies_both_sides_and_records_decrypt() {
    let (mut a, mut b) = channels();
    for length in [0, 1, 1000, FRAME_BYTES_MAX] {
        let frame = vec![3; length];
        let record = sealed(&mut a, &frame);
        assert_eq!(b.open(&record).unwrap(), frame);
        let record = sealed(&mut b, &frame);
        assert_eq!(a.open(&record).unwrap(), frame);
    }
}

#[test]
fn oversized_frame_is_an_error() {
    let (mut a, _) = channels();
    assert!(a.seal(&vec![0; FRAME_BYTES_MAX + 1], &mut Vec::new()).is_err());
}

#[test]
fn request_with_wrong_key_gets_no_response() {
    let other = Credentials { key: PreSharedKey([6; 32]), ..credentials_of(A) };
    let (_, request) = Initiator::start(&other, B.slot).unwrap();
    assert_eq!(answer(&credentials_of(B), &request).err(), Some(SecureError::Key));
}

#[test]
fn response_without_the_key_is_rejected() {
    let a = credentials_of(A);
    let (initiator, _) = Initiator::start(&a, B.slot).unwrap();
    assert_eq!(initiator.finish(&[7; ANSWER_BYTES]).err(), Some(SecureError::Key));
}

#[test]
fn no_bit_of_the_handshake_can_be_changed() {
    let (a, b) = (credentials_of(A), credentials_of(B));
    for bit in 0..REQUEST_BYTES * 8 {
        let (_, mut request) = Initiator::start(&a, B.slot).unwrap();
        request[bit / 8] ^= 1 << (bit % 8);
        assert!(answer(&b, &request).is_err(), "bit {bit} of the request");
    }
    for bit in 0..ANSWER_BYTES * 8 {
        let (initiator, request) = Initiator::start(&a, B.slot).unwrap();
        let mut bytes = answer(&b, &request).unwrap().bytes;
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert!(initiator.finish(&bytes).is_err(), "bit {bit} of the answer");
    }
}

#[test]
fn no_bit_of_a_record_can_be_changed() {
    for bit in 0..(10 + TAG_BYTES) * 8 {
        let (mut a, mut b) = channels();
        let mut record = sealed(&mut a, &[1; 10]);
        record[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(b.open(&record), Err(SecureError::Key));
    }
}

#[test]
fn replayed_request_opens_no_channel() {
    let (a, b) = (credentials_of(A), credentials_of(B));
    let (initiator, request) = Initiator::start(&a, B.slot).unwrap();
    let first = answer(&b, &request).unwrap();
    let (mut channel, _) = initiator.finish(&first.bytes).unwrap();
    let record = sealed(&mut channel, b"hello");

    let (mut again, _) = answer(&b, &request).unwrap().outcome.ok().unwrap();
    assert_eq!(again.open(&record), Err(SecureError::Key));
}

#[test]
fn replayed_response_opens_no_channel() {
    let (a, b) = (credentials_of(A), credentials_of(B));
    let (_, request) = Initiator::start(&a, B.slot).unwrap();
    let old = answer(&b, &request).unwrap();
    let (initiator, _) = Initiator::start(&a, B.slot).unwrap();
    assert_eq!(initiator.finish(&old.bytes).err(), Some(SecureError::Key));
}

#[test]
fn decryption_fails_after_replayed_or_omitted_record() {
    let (mut a, mut b) = channels();
    let records: Vec<_> = (0..3).map(|_| sealed(&mut a, b"frame")).collect();
    b.open(&records[0]).unwrap();
    assert_eq!(b.open(&records[0]), Err(SecureError::Key));
    assert_eq!(b.open(&records[2]), Err(SecureError::Key));
}

#[test]
fn truncated_record_fails_to_decrypt() {
    let (mut a, mut b) = channels();
    let record = sealed(&mut a, b"frame");
    for length in 0..record.len() {
        assert_eq!(b.open(&record[..length]), Err(SecureError::Key));
    }
}

#[test]
fn other_volume_with_same_key_is_reported_on_both_sides() {
    let a = credentials_of(A);
    let b = Credentials { volume: VolumeId([1; 16]), ..credentials_of(B) };
    let (initiator, request) = Initiator::start(&a, B.slot).unwrap();
    let answer = answer(&b, &request).unwrap();
    assert_eq!(answer.outcome.err(), Some(SecureError::OtherVolume));
    assert_eq!(initiator.finish(&answer.bytes).err(), Some(SecureError::OtherVolume));
}

#[test]
fn dialing_the_wrong_node_reports_its_id() {
    let (a, b) = (credentials_of(A), credentials_of(B));
    let (initiator, request) = Initiator::start(&a, 44).unwrap();
    let answer = answer(&b, &request).unwrap();
    assert_eq!(answer.outcome.err(), Some(SecureError::OtherNode(B)));
    assert_eq!(initiator.finish(&answer.bytes).err(), Some(SecureError::OtherNode(B)));
}

#[test]
fn dialing_this_node_reports_its_own_id() {
    let a = credentials_of(A);
    let (initiator, request) = Initiator::start(&a, A.slot).unwrap();
    let answer = answer(&a, &request).unwrap();
    assert!(answer.outcome.is_err());
    assert_eq!(initiator.finish(&answer.bytes).err(), Some(SecureError::OtherNode(A)));
}
