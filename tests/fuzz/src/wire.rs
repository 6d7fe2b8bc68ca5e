//! Frames of an authenticated peer, for the layer that the first byte selects: link, lock manager or journal recovery.

#[path = "../../../dlm/tests/simulation/random_messages.rs"]
mod generator;

use std::time::Duration;

use dlm::wire::{Frames, Message};
use dlm::{Class, Epoch, EpochRecord, Input, LockId, Lockspace, Mode, NodeId, ResourceName, Subject};
use node::engine::frame::{self, Frame, RecoveryMessage};
use test_kit::Rng;
use transport::link::{self, Link};

pub const TARGET: crate::Target = crate::Target { seeds, run };

const LINK: u8 = 0;
const LOCKS: u8 = 1;
const RECOVERY: u8 = 2;
/// Between the frames of an input. Unlike a length, it survives insertions.
const SEPARATOR: u8 = 0xA7;
const NODES: [NodeId; 2] = [NodeId { slot: 0, generation: 1 }, NodeId { slot: 1, generation: 1 }];
const PEER: transport::identity::NodeId = transport::identity::NodeId { slot: 1, generation: 1 };

fn name(number: u64) -> ResourceName {
    ResourceName { class: Class(1), number, generation: 1 }
}

fn encode(messages: &[Message]) -> Option<Vec<u8>> {
    let mut frames = Frames::default();
    messages.iter().for_each(|message| frames.push(message));
    frames.pop()
}

fn seeds() -> Vec<Vec<u8>> {
    let (mut link, mut stream) = (connected_link(2), vec![LINK]);
    let mut hello = Vec::new();
    connected_link(1).poll_frame(Duration::ZERO, &mut hello);
    link.handle(link::Input::Frame(hello.into()), Duration::ZERO);
    while link.poll_frame(Duration::ZERO, &mut stream) {
        stream.push(SEPARATOR);
    }
    let subjects = vec![Subject { class: Class(2), number: 7 }];
    let scanned = frame::encode_recovery(&RecoveryMessage::Scanned { victim: NODES[1], part: 0, last: 1, subjects });
    let mut seeds = vec![stream, [vec![RECOVERY], scanned].concat()];

    let generator = generator::MessageGenerator { names: &[1, 2, 3, 4].map(name), nodes: &NODES, lock_first: 0 };
    let mut rng = Rng::new(1);
    for kind in (0..generator::KINDS).cycle().take(1000) {
        let message = generator.message(&mut rng, kind);
        seeds.push([vec![LOCKS], encode(&[message]).unwrap(), vec![SEPARATOR]].concat());
    }
    seeds
}

fn run(input: &[u8]) {
    let [layer, rest @ ..] = input else { return };
    let frames = rest.split(|byte| *byte == SEPARATOR);
    match *layer {
        LINK => feed_link(frames),
        LOCKS => feed_lockspace(frames),
        _ => {
            if let Ok(Frame::Journal(part)) = frame::decode(rest.to_vec()) {
                assert_eq!(frame::encode_recovery(&part), rest);
            }
        }
    }
}

/// A link that has a message to send.
fn connected_link(session: u64) -> Link {
    let second = Duration::from_secs(1);
    let config = link::Config { versions: 1..=2, keepalive: second, silence: second, queue_bytes_max: 0 };
    let mut link = Link::new(config, session, PEER);
    link.handle(link::Input::Connected { peer: PEER }, Duration::ZERO);
    link.send(PEER, "message".into()).unwrap();
    link
}

/// An empty frame stands for a new connection.
fn feed_link<'a>(frames: impl Iterator<Item = &'a [u8]>) {
    let mut link = connected_link(1);
    for frame in frames {
        while link.poll_frame(Duration::ZERO, &mut Vec::new()) || link.poll_output().is_some() {}
        let input = match frame {
            [] => link::Input::Connected { peer: PEER },
            _ => link::Input::Frame(frame.to_vec().into()),
        };
        link.handle(input, Duration::ZERO);
    }
}

fn feed_lockspace<'a>(frames: impl Iterator<Item = &'a [u8]>) {
    let (mut space, from, mode) = (Lockspace::new(NODES[0]), NODES[1], Mode::Exclusive);
    let recovery = [Message::Marker { epoch: Epoch(1) }, Message::Reported, Message::Complete];
    let request = |id| Input::Request { lock: LockId(id), name: name(id), mode, flags: dlm::RequestFlags::default() };
    for input in [
        Input::Epoch(EpochRecord { epoch: Epoch(1), members: NODES.to_vec(), ..EpochRecord::default() }),
        Input::Frame { from, bytes: encode(&recovery).unwrap() },
        Input::Create { lock: LockId(1), name: name(1), mode },
        request(2),
        request(3),
    ] {
        space.handle(input).unwrap();
    }
    for frame in frames {
        let Ok(messages) = dlm::wire::decode(frame) else { continue };
        assert!(encode(&messages).is_none_or(|encoded| encoded == frame));
        space.handle(Input::Frame { from, bytes: frame.to_vec() }).unwrap();
        while space.poll_output().is_some() {}
    }
}
