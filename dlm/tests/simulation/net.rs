//! The simulated streams between nodes. They deliver exactly once and in order while both nodes are alive, but delay,
//! break and resume.

use std::collections::{BTreeMap, VecDeque};

use dlm::NodeId;

#[derive(Debug, Default)]
struct Stream {
    frames: VecDeque<(u64, Vec<u8>)>,
    last: u64,
    broken_until: u64,
}

#[derive(Debug, Default)]
pub struct Net {
    streams: BTreeMap<(NodeId, NodeId), Stream>,
}

/// The result of an attempt to deliver the first frame of a stream.
pub enum Arrival {
    Nothing,
    Later(u64),
    Frame(Vec<u8>),
}

impl Net {
    /// Queues a frame that arrives at `at`, or after the frames before it. Returns its time of arrival.
    pub fn send(&mut self, from: NodeId, to: NodeId, frame: Vec<u8>, at: u64) -> u64 {
        let stream = self.streams.entry((from, to)).or_default();
        stream.last = stream.last.max(at);
        stream.frames.push_back((stream.last, frame));
        stream.last
    }

    pub fn arrive(&mut self, from: NodeId, to: NodeId, now: u64) -> Arrival {
        let Some(stream) = self.streams.get_mut(&(from, to)) else { return Arrival::Nothing };
        if stream.broken_until > now {
            return Arrival::Later(stream.broken_until);
        }
        match stream.frames.front() {
            Some((at, _)) if *at > now => Arrival::Later(*at),
            Some(_) => stream.frames.pop_front().map_or(Arrival::Nothing, |(_, frame)| Arrival::Frame(frame)),
            None => Arrival::Nothing,
        }
    }

    /// Stops delivery on a stream until the given time.
    pub fn interrupt(&mut self, from: NodeId, to: NodeId, until: u64) {
        self.streams.entry((from, to)).or_default().broken_until = until;
    }

    /// Truncates the streams of a failed sender, so that only a prefix of its frames in flight arrives.
    pub fn cut(&mut self, from: NodeId, mut keep: impl FnMut(u64) -> u64) {
        for ((sender, _), stream) in &mut self.streams {
            if *sender == from {
                let length = stream.frames.len();
                stream.frames.truncate(usize::try_from(keep(length as u64 + 1)).unwrap());
            }
        }
    }

    pub fn is_quiet(&self, from: NodeId) -> bool {
        self.streams.iter().all(|((sender, _), stream)| *sender != from || stream.frames.is_empty())
    }

    pub fn heal(&mut self) {
        for stream in self.streams.values_mut() {
            stream.broken_until = 0;
        }
    }
}
