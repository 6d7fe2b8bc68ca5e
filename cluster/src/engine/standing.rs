//! What this node knows about each of the others, for people.

use super::Engine;
use crate::area::beat::State;
use crate::area::person::Person;
use crate::area::release::Version;
use crate::area::roster::Present;
use crate::id::{NodeId, SlotNo, Span, Tick};

/// What a node is to the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// A member.
    Member,
    /// A member that is about to leave.
    Leaving,
    /// Evicted, and perhaps not dead yet. `is_blocked`: no method of fencing can change that.
    Evicted {
        /// Nothing can prove its death but somebody's word.
        is_blocked: bool,
    },
    /// Evicted, and certain to write nothing any more.
    Recovering {
        /// The member that recovers its journal.
        by: SlotNo,
    },
}

/// A member or a victim, as this node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standing {
    /// Who.
    pub node: NodeId,
    /// What it says about itself.
    pub person: Person,
    /// What it is.
    pub part: Part,
    /// It has no lease, so everything waits there.
    pub is_frozen: bool,
    /// For how long its beat on the disk was seen unchanged.
    pub silent: Span,
    /// It is heard over the network. This node hears itself.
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

    /// The names of the members that run f1ef123 or 678aa35. A member counts as one until its version has been read.
    #[must_use]
    #[doc(hidden)]
    pub fn older_members(&self) -> Vec<String> {
        let is_older = |it: &Present| self.epoch.has(it.node) && !it.version.is_some_and(Version::is_stated);
        let name = |it: Present| if it.name.is_empty() { it.node.to_string() } else { it.name };
        self.present().into_iter().filter(is_older).map(name).collect()
    }

    /// All members and victims of the last epoch, by rising slot.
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
        // Nobody has a lease before it is a member, and says so with its next beat.
        let has_just_come = |node: NodeId| self.view.frozen(node.slot) < Span::ms(u64::from(self.epoch.lease.as_ms()));
        let mut standings: Vec<Standing> = members
            .chain(victims)
            .map(|(node, part)| {
                let is_self = node.nonce == self.nonce;
                let state = self.view.beat_of(node).map(|beat| beat.state);
                // Who has just come says it in its claim only.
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
