//! Property tests of two links whose connections break at any point, under any order of events.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)] // a test

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::wire::Hello;
use super::*;

/// The index of one of the two nodes.
type Side = usize;

#[derive(Clone, Debug)]
enum Event {
    Send {
        side: Side,
        count: usize,
        bytes: usize,
    },
    /// This side writes one frame.
    Write {
        side: Side,
    },
    /// This many frames arrive.
    Arrive {
        side: Side,
        count: usize,
    },
    /// One side notices that the connection is gone. The frames in flight to it are lost.
    Break {
        side: Side,
    },
    /// A new connection is made, possibly beside the old one. The other side learns of it from its first frame.
    Connect {
        dialer: Side,
    },
    Wait {
        milliseconds: u64,
    },
    /// This side reports a protocol violation by its peer.
    ProtocolViolation {
        side: Side,
    },
    /// The frames in flight on the oldest connection arrive after those on the other connections.
    Late {
        side: Side,
    },
    /// This side loses its state, and returns as a new generation if `generation` is set.
    Restart {
        side: Side,
        generation: bool,
    },
}

/// Events in which neither node loses its state.
fn event() -> impl Strategy<Value = Event> {
    let side = 0..2usize;
    prop_oneof![
        6 => (side.clone(), 1..5usize, prop_oneof![0..50usize, 20_000..65_000usize])
            .prop_map(|(side, count, bytes)| Event::Send { side, count, bytes }),
        6 => side.clone().prop_map(|side| Event::Write { side }),
        6 => (side.clone(), 1..4usize).prop_map(|(side, count)| Event::Arrive { side, count }),
        2 => side.clone().prop_map(|side| Event::Break { side }),
        3 => side.clone().prop_map(|dialer| Event::Connect { dialer }),
        1 => (1..700u64).prop_map(|milliseconds| Event::Wait { milliseconds }),
        1 => side.prop_map(|side| Event::Late { side }),
    ]
}

/// As `event`, plus the events that end a stream.
fn event_with_restarts() -> impl Strategy<Value = Event> {
    let side = 0..2usize;
    prop_oneof![
        25 => event(),
        2 => side.clone().prop_map(|side| Event::ProtocolViolation { side }),
        2 => (side, any::<bool>()).prop_map(|(side, generation)| Event::Restart { side, generation }),
    ]
}

/// The content of a test message: the sender's stream, and the message's position in it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Label {
    stream: u64,
    position: u64,
}

struct Endpoint {
    link: Link,
    me: NodeId,
    /// The frames in flight to this side, each with the number of its connection and its sender.
    pipe: VecDeque<(u64, NodeId, Vec<u8>)>,
    /// Number of the connection that this side uses; 0 for none.
    connection: u64,
    /// Numbers of the connections that this side has used.
    connections: BTreeSet<u64>,
    /// Increases whenever this side's stream ends.
    stream: u64,
    sent: u64,
    /// The peer's last message, until this side is notified that the stream has ended.
    received: Option<Label>,
    /// No message of the peer's streams up to this one may arrive any more.
    last_ended_stream: u64,
}

struct Simulation {
    ends: [Endpoint; 2],
    now: Duration,
    session: u64,
    connections: u64,
}

fn config() -> Config {
    Config {
        versions: 1..=1,
        keepalive: Duration::from_millis(200),
        silence: Duration::from_secs(1),
        queue_bytes_max: QUEUE_BYTES_MIN,
    }
}

impl Simulation {
    fn new() -> Self {
        let ids = [NodeId { slot: 0, generation: 1 }, NodeId { slot: 1, generation: 1 }];
        let end = |side: Side| Endpoint {
            link: Link::new(config(), 1, ids[1 - side]),
            me: ids[side],
            pipe: VecDeque::new(),
            connection: 0,
            connections: BTreeSet::new(),
            stream: 1,
            sent: 0,
            received: None,
            last_ended_stream: 0,
        };
        Self { ends: [end(0), end(1)], now: Duration::from_secs(1), session: 1, connections: 0 }
    }

    fn handle(&mut self, side: Side, input: Input) {
        let end = &mut self.ends[side];
        end.link.handle(input, self.now);
        let mut closing = false;
        while let Some(output) = end.link.poll_output() {
            match output {
                Output::Message { bytes, .. } => {
                    let number = |at: usize| u64::from_le_bytes(bytes[at..at + 8].try_into().unwrap());
                    let label = Label { stream: number(0), position: number(8) };
                    match end.received {
                        Some(last) => {
                            assert_eq!(label, Label { stream: last.stream, position: last.position + 1 });
                        }
                        None => assert!(label.stream > end.last_ended_stream && label.position == 1, "{label:?}"),
                    }
                    end.received = Some(label);
                }
                Output::Event(PeerEvent::Ended { .. }) => {
                    end.stream += 1;
                    end.sent = 0;
                    end.last_ended_stream = end.received.take().map_or(end.last_ended_stream, |label| label.stream);
                }
                Output::Close { .. } => closing = true,
                Output::Event(_) => {}
            }
        }
        if closing {
            self.write(side, usize::MAX);
            self.lose(side);
        }
    }

    /// Sends up to `count` frames.
    fn write(&mut self, side: Side, count: usize) {
        for _ in 0..count {
            let mut frame = Vec::new();
            let end = &mut self.ends[side];
            if !end.link.poll_frame(self.now, &mut frame) {
                return;
            }
            let (connection, me) = (end.connection, end.me);
            self.ends[1 - side].pipe.push_back((connection, me, frame));
        }
    }

    /// The side notices that its connection is gone.
    fn lose(&mut self, side: Side) {
        self.ends[side].connection = 0;
        self.ends[side].pipe.clear();
        self.handle(side, Input::Disconnected);
    }

    fn attach(&mut self, side: Side, connection: u64, peer: NodeId) {
        self.ends[side].connection = connection;
        self.ends[side].connections.insert(connection);
        self.handle(side, Input::Connected { peer });
    }

    /// Makes a new connection. The other side learns of it from its first frame.
    fn connect(&mut self, dialer: Side) {
        self.connections += 1;
        self.attach(dialer, self.connections, self.ends[1 - dialer].me);
    }

    fn send(&mut self, side: Side, bytes: usize) {
        let end = &mut self.ends[side];
        let mut message = [end.stream.to_le_bytes(), (end.sent + 1).to_le_bytes()].concat();
        message.resize(message.len().max(bytes), 0);
        if end.link.send(end.link.peer(), Bytes::from(message)).is_ok() {
            end.sent += 1;
        }
    }

    fn arrive(&mut self, side: Side, count: usize) {
        for _ in 0..count {
            let Some((connection, from, frame)) = self.ends[side].pipe.pop_front() else { return };
            if !self.ends[side].connections.contains(&connection) {
                self.attach(side, connection, from);
            }
            if connection == self.ends[side].connection {
                self.handle(side, Input::Frame(Bytes::from(frame)));
            }
        }
    }

    fn restart(&mut self, side: Side, generation: bool) {
        self.session += 1_000;
        // The restarted node never attaches to a connection of its predecessor.
        self.ends[side].connections.extend(1..=self.connections);
        let end = &mut self.ends[side];
        end.pipe.clear();
        end.connection = 0;
        end.me.generation += u64::from(generation);
        end.link = Link::new(config(), self.session, end.link.peer());
        end.stream += 1;
        end.sent = 0;
        end.received = None;
        end.last_ended_stream = 0;
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Send { side, count, bytes } => (0..count).for_each(|_| self.send(side, bytes)),
            Event::Write { side } => self.write(side, 1),
            Event::Arrive { side, count } => self.arrive(side, count),
            Event::Break { side } => self.lose(side),
            Event::Connect { dialer } => self.connect(dialer),
            Event::Wait { milliseconds } => {
                self.now += Duration::from_millis(milliseconds);
                for side in 0..2 {
                    self.handle(side, Input::DeadlinePassed);
                }
            }
            Event::ProtocolViolation { side } => {
                self.handle(side, Input::ProtocolViolation { why: "a test".to_owned() })
            }
            Event::Late { side } => {
                let pipe = &mut self.ends[side].pipe;
                let oldest = pipe.iter().map(|frame| frame.0).min();
                pipe.make_contiguous().sort_by_key(|frame| Some(frame.0) == oldest);
            }
            Event::Restart { side, generation } => self.restart(side, generation),
        }
    }

    /// Runs without faults, and checks that every message of the current streams arrives.
    fn heal(&mut self) {
        for _ in 0..4 {
            self.connect(0);
            for _ in 0..100 {
                for side in 0..2 {
                    self.write(side, usize::MAX);
                    self.arrive(1 - side, usize::MAX);
                }
            }
        }
        self.apply(Event::Wait { milliseconds: 300 });
        for side in 0..2 {
            self.write(side, usize::MAX);
            self.arrive(1 - side, usize::MAX);
        }
        for side in 0..2 {
            let (from, to) = (&self.ends[side], &self.ends[1 - side]);
            assert!(from.link.is_up());
            assert!(from.link.queue.is_empty());
            let received = to.received.filter(|label| label.stream == from.stream);
            assert_eq!(received.map_or(0, |label| label.position), from.sent);
        }
    }
}

/// 256 cases, or `PROPTEST_CASES`.
fn cases() -> ProptestConfig {
    ProptestConfig { failure_persistence: None, ..ProptestConfig::default() }
}

proptest! {
    #![proptest_config(cases())]

    #[test]
    fn each_message_arrives_once_and_in_order_without_restarts(
        events in prop::collection::vec(event(), 1..200),
    ) {
        let mut simulation = Simulation::new();
        for event in events {
            simulation.apply(event);
        }
        simulation.heal();
        prop_assert_eq!([simulation.ends[0].stream, simulation.ends[1].stream], [1, 1], "no stream ended");
    }

    #[test]
    fn streams_of_restarted_nodes_do_not_mix(
        events in prop::collection::vec(event_with_restarts(), 1..200),
    ) {
        let mut simulation = Simulation::new();
        for event in events {
            simulation.apply(event);
        }
        simulation.heal();
    }

    #[test]
    fn arbitrary_frames_cause_no_panic(frames in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..60), 0..8), kind in 0..6u8) {
        let peer = NodeId { slot: 1, generation: 1 };
        let mut link = Link::new(config(), 1, peer);
        for (mut frame, count) in frames.into_iter().zip(1..) {
            if let Some(first) = frame.first_mut() {
                *first = kind;
            }
            link.handle(Input::Connected { peer }, Duration::ZERO);
            let mut hello = Vec::new();
            let fields = Hello { version_min: 1, version_max: 1, session: 1, session_known: 0, received: 0, count };
            wire::encode_hello(&fields, &mut hello);
            link.handle(Input::Frame(Bytes::from(hello)), Duration::ZERO);
            link.handle(Input::Frame(Bytes::from(frame)), Duration::ZERO);
            while link.poll_output().is_some() {}
        }
    }
}
