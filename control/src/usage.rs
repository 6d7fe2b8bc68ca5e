//! The busiest programs and the disk requests of all nodes. Nodes also send each other their own figures in this form.

use serde::{Deserialize, Serialize};

/// Rates over the latest interval of each node, which lasts at least a second.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// The nodes that have completed an interval.
    pub disks: Vec<DiskUsage>,
    /// The busiest first.
    pub programs: Vec<Program>,
    /// The nodes that did not reply, or have failed.
    pub unanswered: Vec<String>,
}

/// The device requests of one node, without heartbeats.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskUsage {
    /// The node's slot and generation.
    pub id: String,
    /// Reads, writes and flushes per second.
    pub requests: f64,
    /// Their mean latency; `None` if there were none.
    pub seconds: Option<f64>,
}

/// The processes of one name and user on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Program {
    pub node: String,
    /// `None` if the client may not see it. Invalid UTF-8 is replaced, as in `path`.
    pub name: Option<String>,
    /// The user's ID, or its name once a client has looked that up.
    pub user: Option<String>,
    /// Completed FUSE requests per second.
    pub requests: f64,
    /// File data read and written per second.
    pub bytes: f64,
    /// Seconds per second that its requests were in flight; above 1 if several were at once.
    pub wait: f64,
    /// The kind of request that took the most time, by its FUSE opcode name.
    pub call: String,
    /// The process, the inode and its path on which that kind took the most time. If none of them took half of the
    /// time, they are only an example.
    pub process: Option<u32>,
    pub inode: u64,
    pub path: Option<String>,
}

impl Usage {
    /// Orders the programs by their best rank in wait, bytes or requests, and keeps `count` of them. By wait alone, the
    /// victims of a busy program could displace it.
    pub fn keep_busiest(&mut self, count: usize) {
        let mut ranked: Vec<(usize, Program)> = self.programs.drain(..).map(|it| (usize::MAX, it)).collect();
        // Wait comes last, so that it decides between equal ranks.
        let measures: [fn(&Program) -> f64; 3] = [|it| it.requests, |it| it.bytes, |it| it.wait];
        for measure in measures {
            ranked.sort_by(|(_, a), (_, b)| measure(b).total_cmp(&measure(a)));
            for (rank, (best, program)) in ranked.iter_mut().enumerate() {
                if measure(program) > 0.0 {
                    *best = rank.min(*best);
                }
            }
        }
        ranked.sort_by_key(|(best, _)| *best);
        self.programs = ranked.into_iter().take(count).map(|(_, program)| program).collect();
    }

    /// Removes the fields that only root may see.
    pub fn hide_names(&mut self) {
        for program in &mut self.programs {
            program.name = None;
            program.user = None;
            program.process = None;
            program.path = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_in_each_measure_precedes_all_other_programs() {
        let program = |node: &str, requests, bytes, wait| Program {
            node: node.to_owned(),
            requests,
            bytes,
            wait,
            ..Program::default()
        };
        let mut usage = Usage { programs: vec![program("victim", 5.0, 1.0, 0.9); 20], ..Usage::default() };
        usage.programs.extend([program("find", 9e3, 0.0, 0.5), program("dd", 9.0, 1e8, 0.8)]);
        usage.programs.push(program("postgres", 1.0, 1.0, 4.0));
        usage.keep_busiest(4);
        assert_eq!(Vec::from_iter(usage.programs.iter().map(|it| &it.node)), ["postgres", "dd", "find", "victim"]);
    }
}
