//! Copies a set of connections to a peer, in pages that fit the reply to a glimpse. No I/O.
//!
//! ```text
//! page    version (1) · flags (1) · sequence number (4) · changes
//! change  flags (1) · local address (4 or 16) · port (2) · remote address (4 or 16) · port (2)
//! ```
//!
//! The sender remembers what each reader has, and sends only the differences. A reader that has missed a page asks for
//! a restart.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use dlm::VALUE_BYTES_MAX;

use super::{CONNECTIONS_MAX, Connection, Set, octets};

const VERSION: u8 = 1;
/// Page flag: the reader starts with an empty set.
const FIRST: u8 = 1;
/// Page flag: more changes are queued.
const MORE: u8 = 2;
/// Change flag: the connection is new, not closed.
const ADDED: u8 = 1;
/// Change flag.
const IPV6: u8 = 2;
const HEADER_BYTES: usize = 6;
/// A node runs at most 16 services, and additions precede removals.
const REPLICA_MAX: usize = 2 * 16 * CONNECTIONS_MAX;

/// The sender's state for one reader.
#[derive(Default)]
pub(super) struct Feed {
    /// The reader's set once it has applied `queue`. `None`: the next page is the first.
    target: Option<Arc<Set>>,
    queue: VecDeque<(Connection, bool)>,
    sequence: u32,
}

impl Feed {
    pub(super) fn restart(&mut self) {
        self.target = None;
        self.queue.clear();
    }

    pub(super) fn next_page(&mut self, current: &Arc<Set>) -> Vec<u8> {
        let first = if self.target.is_none() { FIRST } else { 0 };
        let is_current = |target: &Option<Arc<Set>>| target.as_ref().is_some_and(|target| Arc::ptr_eq(target, current));
        if self.queue.is_empty() && !is_current(&self.target) {
            let known = self.target.replace(Arc::clone(current)).unwrap_or_default();
            self.queue.extend(current.difference(&known).map(|connection| (*connection, true)));
            self.queue.extend(known.difference(current).map(|connection| (*connection, false)));
        }
        let mut changes = Vec::new();
        while let Some(change) = self.queue.front().map(|&(connection, is_added)| encode(connection, is_added))
            && HEADER_BYTES + changes.len() + change.len() <= VALUE_BYTES_MAX
        {
            changes.extend(change);
            self.queue.pop_front();
        }
        let more = if self.queue.is_empty() && is_current(&self.target) { 0 } else { MORE };
        self.sequence = self.sequence.wrapping_add(1);
        [&[VERSION, first | more][..], &self.sequence.to_le_bytes(), &changes].concat()
    }
}

/// A reader's copy of one peer's set.
#[derive(Default)]
pub(super) struct Replica {
    pub(super) connections: Set,
    /// The sequence number of the last page. `None`: the feed has to be restarted.
    sequence: Option<u32>,
}

impl Replica {
    pub(super) const fn needs_restart(&self) -> bool {
        self.sequence.is_none()
    }

    /// Applies a page, and returns whether more are queued. `None`: the page is malformed or out of sequence.
    pub(super) fn apply(&mut self, page: &[u8]) -> Option<bool> {
        let expected = self.sequence.take().map(|sequence| sequence.wrapping_add(1));
        let (&[VERSION, flags, sequence @ ..], mut rest) = page.split_first_chunk::<HEADER_BYTES>()? else {
            return None;
        };
        let sequence = u32::from_le_bytes(sequence);
        if flags & FIRST != 0 {
            self.connections.clear();
        } else if expected != Some(sequence) {
            return None;
        }
        while !rest.is_empty() {
            let (connection, is_added) = decode(&mut rest)?;
            if !is_added {
                self.connections.remove(&connection);
            } else if self.connections.len() < REPLICA_MAX {
                self.connections.insert(connection);
            }
        }
        self.sequence = Some(sequence);
        Some(flags & MORE != 0)
    }
}

fn encode(Connection { local, remote }: Connection, is_added: bool) -> Vec<u8> {
    let mut bytes = vec![if is_added { ADDED } else { 0 } | if local.is_ipv6() { IPV6 } else { 0 }];
    for end in [local, remote] {
        bytes.extend(octets(end.ip()));
        bytes.extend(end.port().to_le_bytes());
    }
    bytes
}

fn decode(bytes: &mut &[u8]) -> Option<(Connection, bool)> {
    fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
        bytes.split_off(..N)?.try_into().ok()
    }
    let [flags] = take(bytes)?;
    let mut end = || {
        let ip = if flags & IPV6 == 0 { IpAddr::from(take::<4>(bytes)?) } else { IpAddr::from(take::<16>(bytes)?) };
        Some(SocketAddr::new(ip, u16::from_le_bytes(take(bytes)?)))
    };
    Some((Connection { local: end()?, remote: end()? }, flags & ADDED != 0))
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn connection(number: u8) -> Connection {
        let ip = |last| if number < 128 { IpAddr::from([192, 0, 2, last]) } else { IpAddr::from([last; 16]) };
        Connection { local: SocketAddr::new(ip(80), 443), remote: SocketAddr::new(ip(number), 300 + u16::from(number)) }
    }

    fn ask(feed: &mut Feed, replica: &Replica, current: &Arc<Set>) -> Vec<u8> {
        if replica.needs_restart() {
            feed.restart();
        }
        feed.next_page(current)
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_replica_converges_although_the_set_changes_and_pages_are_lost(
            steps in vec((btree_set(any::<u8>(), 0..40), vec(prop::bool::weighted(0.8), 0..20)), 1..6),
        ) {
            let (mut feed, mut replica, mut current) = (Feed::default(), Replica::default(), Arc::default());
            for (numbers, arrivals) in steps {
                current = Arc::new(numbers.into_iter().map(connection).collect());
                for arrives in arrivals {
                    let page = ask(&mut feed, &replica, &current);
                    prop_assert!(page.len() <= VALUE_BYTES_MAX);
                    if arrives {
                        replica.apply(&page);
                    }
                }
            }
            let is_complete = (0..200).any(|_| replica.apply(&ask(&mut feed, &replica, &current)) == Some(false));
            prop_assert!(is_complete);
            prop_assert_eq!(&replica.connections, &*current);
            prop_assert_eq!(feed.next_page(&current).len(), HEADER_BYTES);
        }

        #[test]
        fn arbitrary_pages_do_not_panic(bytes in vec(any::<u8>(), 0..VALUE_BYTES_MAX)) {
            let mut replica = Replica::default();
            replica.apply(&bytes);
            let applied = replica.apply(&[&[VERSION, FIRST][..], &bytes].concat());
            prop_assert_eq!(applied.is_none(), replica.needs_restart());
        }
    }
}
