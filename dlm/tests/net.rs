//! The network of the scripted races.

use std::collections::VecDeque;

use dlm::{Epoch, EpochRecord, Input, LockId, Lockspace, Mode, NodeId, Output, RequestFlags, ResourceName};

/// Three nodes, and streams between them that can be held back.
pub struct Net {
    pub spaces: Vec<Lockspace>,
    /// Sender, receiver and the frames in flight.
    pub streams: Vec<(usize, usize, VecDeque<Vec<u8>>)>,
    pub outputs: Vec<(usize, Output)>,
}

impl Net {
    pub fn new() -> Self {
        Self::of(Lockspace::new)
    }

    pub fn of(space: impl Fn(NodeId) -> Lockspace) -> Self {
        let ids: Vec<NodeId> = (0..3).map(|slot| NodeId { slot, generation: 1 }).collect();
        let mut net = Self { spaces: ids.iter().map(|id| space(*id)).collect(), streams: vec![], outputs: vec![] };
        for node in 0..ids.len() {
            let record = EpochRecord { epoch: Epoch(1), members: ids.clone(), ..EpochRecord::default() };
            net.input(node, Input::Epoch(record));
        }
        net.run(None);
        assert!(net.spaces.iter().all(Lockspace::is_settled));
        net
    }

    pub fn input(&mut self, node: usize, input: Input) {
        self.spaces[node].handle(input).unwrap();
        while let Some(output) = self.spaces[node].poll_output() {
            let Output::Send { to, frame } = output else {
                self.outputs.push((node, output));
                continue;
            };
            let to = usize::from(to.slot);
            match self.streams.iter_mut().find(|(from, other, _)| (*from, *other) == (node, to)) {
                Some((_, _, frames)) => frames.push_back(frame),
                None => self.streams.push((node, to, VecDeque::from([frame]))),
            }
        }
    }

    /// Delivers all frames, except on the stream `held_back`. Returns the other outputs of the nodes.
    pub fn run(&mut self, held_back: Option<(usize, usize)>) -> Vec<(usize, Output)> {
        while let Some((from, to, frame)) = self.streams.iter_mut().find_map(|(from, to, frames)| {
            (Some((*from, *to)) != held_back).then(|| frames.pop_front())?.map(|frame| (*from, *to, frame))
        }) {
            let from = self.spaces[from].me();
            self.input(to, Input::Frame { from, bytes: frame });
        }
        std::mem::take(&mut self.outputs)
    }

    pub fn deliver_one(&mut self, from: usize, to: usize) {
        let (_, _, frames) = self.streams.iter_mut().find(|(one, other, _)| (*one, *other) == (from, to)).unwrap();
        let (bytes, from) = (frames.pop_front().unwrap(), self.spaces[from].me());
        self.input(to, Input::Frame { from, bytes });
    }

    pub fn request(&mut self, node: usize, lock: u64, name: ResourceName, mode: Mode, try_only: bool) {
        let flags = RequestFlags { try_only, alternate: None };
        self.input(node, Input::Request { lock: LockId(lock), name, mode, flags });
    }
}
