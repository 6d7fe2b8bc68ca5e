//! The mount options of one node.

use test_kit::Rng;

/// Each with its probability in percent. `single` has a stage of its own, and `quota=` is the same on all nodes.
const CHOICES: [(&[&str], u64); 14] = [
    (&["coherence=strict"], 15),
    (&["rdwr=cached"], 40),
    (&["locks=local"], 15),
    (&["commit=1", "commit=3600"], 50),
    (&["sync", "dirsync"], 15),
    (&["data=writeback"], 15),
    (&["noatime", "strictatime", "nodiratime"], 40),
    (&["noacl"], 20),
    (&["suiddir"], 10),
    (&["discard"], 30),
    (&["cache=16M"], 50),
    (&["no_io_uring"], 25),
    (&["noidmap"], 15),
    (&["on_loss=continue"], 20),
];

#[derive(Debug, Clone, Default)]
pub(super) struct Options(pub(super) Vec<&'static str>);

impl Options {
    pub(super) fn draw(rng: &mut Rng) -> Self {
        let mut options = Vec::new();
        for (alternatives, percent) in CHOICES {
            if rng.chance(percent) {
                options.push(*rng.pick(alternatives));
            }
        }
        Self(options)
    }

    pub(super) fn has(&self, option: &str) -> bool {
        self.0.contains(&option)
    }

    pub(super) fn is_writable(&self) -> bool {
        !self.has("ro")
    }
}
