//! Describes each member and victim as this node sees it, for status output and the roster.

use super::Engine;
use crate::area::beat::State;
use crate::area::person::Person;
use crate::area::release::Version;
use crate::area::roster::Present;
use crate::id::{NodeId, SlotNo, Span, Tick};

/// The role of a node in the current epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// A member.
    Member,
    /// A member that is about to leave.
    Leaving,
    /// Evicted, but not fenced yet.
    Evicted {
        /// It cannot be fenced, so recovery waits for an operator confirmation or for the node's return.
        is_blocked: bool,
    },
    /// Evicted and fenced.
    Recovering {
        /// The slot of the member that recovers its journal.
        by: SlotNo,
    },
}

/// The status of a member or victim, which may be this node itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standing {
    /// The incarnation.
    pub node: NodeId,
    /// Its node descriptor.
    pub person: Person,
    /// Its role in the current epoch.
    pub part: Part,
    /// It is suspended: it has no lease, so its filesystem I/O is blocked.
    pub is_frozen: bool,
    /// How long its disk heartbeat has been seen unchanged.
    pub silent: Span,
    /// Its datagrams reach this node. Always true for this node itself.
    pub is_heard: bool,
}

impl Engine {
    /// The members of the last epoch, followed by its victims.
    #[must_use]
    #[doc(hidden)]
    pub fn present(&self) -> Vec<Present> {
        let describe = |node: NodeId| {
            let (person, version) = if node.nonce == self.nonce {
                (Some(&self.config.person), Some(Version::own()))
            } else {
                (self.view.person_of(node).or_else(|| self.view.person(node.nonce)), self.view.version_of(node))
            };
            let name = person.map(|person| person.name.clone()).unwrap_or_default();
            Present { node, name, version, is_sole: person.is_some_and(|person| person.is_sole) }
        };
        let victims = self.epoch.victims.iter().map(|victim| victim.node);
        self.epoch.members.iter().copied().chain(victims).map(describe).collect()
    }

    /// The names of the members that run 0.1.0. A member counts as one until its version has been read.
    #[must_use]
    #[doc(hidden)]
    pub fn older_members(&self) -> Vec<String> {
        let is_older = |it: &Present| self.epoch.has(it.node) && !it.version.is_some_and(Version::is_stated);
        let name = |it: Present| if it.name.is_empty() { it.node.to_string() } else { it.name };
        self.present().into_iter().filter(is_older).map(name).collect()
    }

    /// The status of all members and victims of the last epoch, in slot order.
    #[must_use]
    pub fn standings(&self, now: Tick) -> Vec<Standing> {
        let members = self.epoch.members.iter().map(|node| {
            let part = if self.epoch.leaving.contains(node.slot) { Part::Leaving } else { Part::Member };
            (*node, part)
        });
        let victims = self.epoch.victims.iter().map(|victim| {
            let is_blocked = self.blocked.iter().any(|(node, _)| *node == victim.node);
            (victim.node, victim.fenced.map_or(Part::Evicted { is_blocked }, |(_, by)| Part::Recovering { by }))
        });
        let heard = self.hears(now);
        // A new member's heartbeats say that it is suspended until it has its first lease. That is not reported.
        let has_just_come = |node: NodeId| self.view.frozen(node.slot) < Span::ms(u64::from(self.epoch.lease.as_ms()));
        let mut standings: Vec<Standing> = members
            .chain(victims)
            .map(|(node, part)| {
                let is_self = node.nonce == self.nonce;
                let state = self.view.beat_of(node).map(|beat| beat.state);
                // A node that has just been admitted has its descriptor only in its join request.
                let read = || self.view.person_of(node).or_else(|| self.view.person(node.nonce));
                let person = if is_self { Some(&self.config.person) } else { read() };
                Standing {
                    node,
                    person: person.cloned().unwrap_or_default(),
                    part,
                    is_frozen: if is_self { self.frozen } else { state == Some(State::Frozen) && !has_just_come(node) },
                    silent: if is_self { now.since(self.beat.began()) } else { self.view.stale(node.slot) },
                    is_heard: is_self || heard.contains(node.slot),
                }
            })
            .collect();
        standings.sort_by_key(|standing| standing.node);
        standings
    }
}
