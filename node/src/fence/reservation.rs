//! Fencing by persistent reservation: all nodes register a key with the disk, a reservation lets only registered nodes
//! write, and a preempt removes the victim's registration.
//!
//! The reservation type is "write exclusive, all registrants", which outlasts the node that created it. The key is the
//! nonce of the incarnation, so a late preempt never hits a victim's next incarnation.

use std::collections::BTreeSet;

use cluster::area::descriptor::{Fences, NodeDescriptor};

use super::FenceError;

const NAME: &str = "reservation";
const NO_PATH: &str = "no working path to the disk";
const SEPARATE_PATHS: &str = "the paths to the disk keep separate reservations, as iSCSI gateways of Ceph do, so a fenced \
                        node could write through one of them. Use a fence agent";

/// The reservation commands of one path to a disk.
pub trait Reservations {
    /// Registers `key` for this path, replacing any previous registration.
    ///
    /// # Errors
    /// The disk or the operating system reported an error.
    fn register(&mut self, key: u64) -> Result<(), FenceError>;

    /// Removes the registration of `key` from this path.
    ///
    /// # Errors
    /// As above.
    fn unregister(&mut self, key: u64) -> Result<(), FenceError>;

    /// Creates the reservation, unless one of this type exists.
    ///
    /// # Errors
    /// As above.
    fn reserve(&mut self, key: u64) -> Result<(), FenceError>;

    /// Removes all registrations of the key `victim`, and asks the target to abort their commands.
    ///
    /// # Errors
    /// As above.
    fn preempt_and_abort(&mut self, key: u64, victim: u64) -> Result<(), FenceError>;

    /// Removes all registrations of `victim`. Writes that the target has accepted still complete.
    ///
    /// # Errors
    /// As above.
    fn preempt(&mut self, key: u64, victim: u64) -> Result<(), FenceError> {
        self.preempt_and_abort(key, victim)
    }

    /// Whether the disk supports either kind of preempt. No path is registered with `unused`.
    ///
    /// # Errors
    /// As above.
    fn can_preempt(&mut self, _key: u64, _unused: u64) -> Result<bool, FenceError> {
        Ok(true)
    }

    /// Whether a successful [`preempt_and_abort`](Self::preempt_and_abort) can be trusted to have ended the victim's
    /// writes.
    fn aborts_writes(&self) -> bool {
        false
    }

    /// Whether this path is registered with `key`. For 0, `true` means that it has no registration. Changes no key.
    ///
    /// # Errors
    /// As above, or the path cannot tell.
    fn has_key(&mut self, key: u64) -> Result<bool, FenceError>;

    /// All registered keys, of all nodes and paths.
    ///
    /// # Errors
    /// As above.
    fn keys(&mut self) -> Result<Vec<u64>, FenceError>;

    /// Whether only registered nodes may write.
    ///
    /// # Errors
    /// As above.
    fn is_reserved(&mut self) -> Result<bool, FenceError>;
}

/// The state of a victim's writes after its key is gone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preempted {
    /// The target has aborted them.
    Aborted,
    /// Writes that the target had accepted may still reach the disk. Wait for the drain time, then
    /// [`confirm`](ReservationFence::confirm).
    Draining,
}

/// The result of [`ReservationFence::restore`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restored {
    /// This many paths were registered.
    Paths(usize),
    /// This node was evicted or its key was preempted. No registration was added.
    Fenced,
    /// This node could not confirm its membership after registering, and could not unregister. It must not write.
    Unsafe,
    /// A path is registered with this key of another node. This node's key was removed, because preempting it would not
    /// stop this node's writes.
    SharedInitiator(u64),
}

/// The result of [`ReservationFence::audit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Audit {
    /// The disk is reserved, and lists every member's key.
    InForce,
    /// The disk has lost the reservation and this node's key.
    KeysLost,
    /// The disk is reserved, and this node's key was removed.
    Preempted,
    /// The disk is not reserved, because that would block the writes of the members with these keys.
    Unreserved(Vec<u64>),
    /// The disk is reserved, but does not list these keys of members that have registered.
    KeysMissing(Vec<u64>),
}

/// Fencing over all paths of this node to the disk. Failed paths are tolerated while one works.
pub struct ReservationFence<R: ?Sized> {
    paths: Vec<Box<R>>,
    key: u64,
    /// Keys that the disk has listed at some time. Only for these does absence mean that the owner cannot write.
    verified_keys: BTreeSet<u64>,
    /// Keys of this machine that the next registration removes from all paths.
    earlier: BTreeSet<u64>,
    /// A path has not shown a registration that was made through another one.
    has_separate_paths: bool,
}

impl<R: Reservations + ?Sized> ReservationFence<R> {
    /// Creates the method for a node whose nonce is `key`. Sends no command.
    pub fn new(paths: Vec<Box<R>>, key: u64) -> Self {
        Self { paths, key, verified_keys: BTreeSet::new(), earlier: BTreeSet::new(), has_separate_paths: false }
    }

    /// The key that this node registered last.
    #[must_use]
    pub(crate) const fn key(&self) -> u64 {
        self.key
    }

    /// Replaces the paths, which may have disappeared and returned as other devices.
    pub fn use_paths(&mut self, paths: Vec<Box<R>>) {
        self.paths = paths;
    }

    /// Registers the nonce of the next incarnation, reserves, and reads both back.
    ///
    /// # Errors
    /// No path works, or the disk cannot fence.
    pub fn renew(&mut self, key: u64) -> Result<(), FenceError> {
        self.register(key)?;
        self.reserve()
    }

    /// Makes the next [`register`](Self::register) remove the keys of this machine's earlier mounts, which a failed
    /// path would keep: those in `known`, and those that a working path has now. `kept` are keys of nodes that may be
    /// alive.
    ///
    /// # Errors
    /// A command failed on all paths.
    pub(crate) fn record_earlier_keys(&mut self, known: &[u64], kept: &[u64]) -> Result<(), FenceError> {
        // Without this type of reservation, a path's key may belong to other software.
        let listed: BTreeSet<u64> = if self.is_reserved()? { self.keys()? } else { Vec::new() }.into_iter().collect();
        let unknown: Vec<u64> = listed.into_iter().filter(|key| !kept.contains(key)).collect();
        self.earlier.extend(self.paths.iter_mut().filter_map(|path| foreign_key(path.as_mut(), &unknown)));
        self.earlier.extend(known.iter().filter(|key| !kept.contains(key)));
        Ok(())
    }

    /// Registers `key` on every working path, in place of this node's previous key. Does not reserve.
    ///
    /// # Errors
    /// No path works, or the disk cannot fence. The key may be registered all the same.
    pub fn register(&mut self, key: u64) -> Result<(), FenceError> {
        self.keys()?;
        let mut is_registered = false;
        self.has_separate_paths = false;
        on_all_paths(&mut self.paths, |path| {
            self.has_separate_paths |= is_registered && lists_key(path, key) == Some(false);
            path.register(key).inspect(|()| is_registered |= lists_key(path, key) == Some(true))
        })?;
        self.earlier.insert(std::mem::replace(&mut self.key, key));
        self.require_common_state()?;
        let keys = self.keys()?;
        if !keys.contains(&key) {
            return Err(unusable("the disk accepted this node's registration but does not list its key"));
        }
        let unused = (1..=u64::MAX).map(|step| key.wrapping_add(step)).find(|key| *key != 0 && !keys.contains(key));
        if !on_any_path(&mut self.paths, |path| path.can_preempt(key, unused.unwrap_or(u64::MAX)))? {
            return Err(unusable("the disk supports neither PREEMPT nor PREEMPT AND ABORT"));
        }
        // A failed path keeps an earlier key, and could write after the new key has been preempted.
        self.earlier.retain(|earlier| *earlier != key && *earlier != 0 && keys.contains(earlier));
        for previous in self.earlier.clone().into_iter().filter(|_| !mutant!(PreviousKeyKept)) {
            let removed = on_any_path(&mut self.paths, |path| path.preempt(key, previous));
            let keys = self.keys()?;
            if keys.contains(&previous) {
                return removed.and(Err(unusable("the disk keeps a key of an earlier mount of this machine")));
            }
            // LIO refuses the writes of all sessions of an initiator from the removal of one registration until the
            // next new one. The other keys keep the reservation meanwhile.
            if keys.iter().any(|other| *other != key) {
                on_any_path(&mut self.paths, |path| {
                    path.unregister(key).ok();
                    path.register(key)
                })?;
            }
        }
        Ok(())
    }

    /// Whether the paths are known to keep separate reservations. The disk can then fence neither this node nor its
    /// peers.
    #[must_use]
    pub(crate) const fn has_separate_paths(&self) -> bool {
        self.has_separate_paths
    }

    fn require_common_state(&self) -> Result<(), FenceError> {
        if self.has_separate_paths { Err(unusable(SEPARATE_PATHS)) } else { Ok(()) }
    }

    /// Called after the reservation was seen on one path. Verifies that each working path after the first also shows
    /// it, and does not list the key `fenced`.
    fn verify_other_paths(&mut self, fenced: Option<u64>) -> Result<(), FenceError> {
        self.require_common_state()?;
        let admits = |path: &mut R| {
            matches!(path.is_reserved(), Ok(false)) || fenced.is_some_and(|key| lists_key(path, key) == Some(true))
        };
        if self.paths.iter_mut().skip(1).map(Box::as_mut).any(admits) { Err(unusable(SEPARATE_PATHS)) } else { Ok(()) }
    }

    /// Creates the reservation if there is none, and reads it back.
    ///
    /// # Errors
    /// A command failed on all paths, or the disk does not report the reservation.
    pub(crate) fn reserve(&mut self) -> Result<(), FenceError> {
        on_any_path(&mut self.paths, |path| path.reserve(self.key))?;
        if self.is_in_force()? {
            Ok(())
        } else {
            Err(unusable("the disk accepted the reservation but does not report it"))
        }
    }

    /// Whether the disk lets only registered nodes write. Changes nothing on the disk.
    ///
    /// # Errors
    /// The command failed on all paths.
    pub(crate) fn is_reserved(&mut self) -> Result<bool, FenceError> {
        on_any_path(&mut self.paths, Reservations::is_reserved)
    }

    /// Reads the keys of all nodes, and records them as verified.
    ///
    /// # Errors
    /// The command failed on all paths.
    pub(crate) fn keys(&mut self) -> Result<Vec<u64>, FenceError> {
        let keys = on_any_path(&mut self.paths, Reservations::keys)?;
        self.verified_keys.extend(&keys);
        Ok(keys)
    }

    /// Keeps only these keys as verified. The caller drops the key of a member that writes although its key is missing,
    /// and those of nodes that have left.
    pub fn retain_verified(&mut self, keep: impl FnMut(&u64) -> bool) {
        self.verified_keys.retain(keep);
    }

    /// Compares the disk's keys with `members`, given as key and node descriptor. Recreates a lost reservation once
    /// that blocks no member.
    ///
    /// # Errors
    /// A command failed on all paths, or the paths keep separate reservations.
    pub fn audit(&mut self, members: &[(u64, NodeDescriptor)]) -> Result<Audit, FenceError> {
        // In this order: members register before the disk is reserved again.
        let is_reserved = self.is_reserved()?;
        let keys = self.keys()?;
        if !keys.contains(&self.key) {
            return Ok(if is_reserved { Audit::Preempted } else { Audit::KeysLost });
        }
        self.require_common_state()?;
        if !is_reserved {
            let blocked = without_registration(members, &keys);
            if !blocked.is_empty() && !mutant!(ReservedWithoutAllKeys) {
                return Ok(Audit::Unreserved(blocked));
            }
            self.reserve()?;
        }
        self.verify_other_paths(None)?;
        let missing = members
            .iter()
            .filter(|(key, descriptor)| descriptor.fences.has(Fences::RESERVATION) && !keys.contains(key));
        let missing: Vec<u64> = missing.map(|(key, _)| *key).collect();
        Ok(if missing.is_empty() { Audit::InForce } else { Audit::KeysMissing(missing) })
    }

    /// Returns the key among `peers` with which a path of this node is registered, if any. `peers` are the keys of
    /// nodes on other machines. The disk then sees both machines as one initiator, and registering would replace that
    /// key.
    pub fn shared_initiator(&mut self, peers: &[u64]) -> Option<u64> {
        self.paths.iter_mut().find_map(|path| foreign_key(path.as_mut(), peers))
    }

    /// The indexes of the working paths that do not have this node's key.
    pub fn unregistered_paths(&mut self) -> Vec<usize> {
        let results = self.paths.iter_mut().map(|path| path.has_key(self.key));
        results.enumerate().filter(|(_, result)| matches!(result, Ok(false))).map(|(index, _)| index).collect()
    }

    /// Registers this node's key on `paths`, which are new or have lost it. Does not reserve. `peers` is as for
    /// [`shared_initiator`](Self::shared_initiator).
    ///
    /// A fenced node must not regain access. The caller therefore has no write in flight during the call, and
    /// `is_member` reads from the disk whether no eviction of this node has been proposed. A preempt follows the
    /// eviction, so if `is_member` holds after the registration, any preempt comes later and removes it.
    ///
    /// # Errors
    /// A command failed before anything was registered.
    pub fn restore(
        &mut self,
        paths: &[usize],
        peers: &[u64],
        mut is_member: impl FnMut() -> bool,
    ) -> Result<Restored, FenceError> {
        let key = self.key;
        // A disk without a reservation has lost its keys. One with a reservation has had this key preempted.
        let is_preempted = !self.keys()?.contains(&key) && self.is_reserved()?;
        if is_preempted && !mutant!(PreemptedNodeRegisters) || !is_member() {
            return Ok(Restored::Fenced);
        }
        // Look for a path without the key first. The key can only disappear meanwhile, so a path that lists it
        // afterwards proves that the paths disagree.
        let mut shows = |is_listed| self.paths.iter_mut().any(|path| lists_key(path.as_mut(), key) == Some(is_listed));
        self.has_separate_paths |= shows(false) && shows(true);
        let chosen = self.paths.iter_mut().enumerate().filter(|(index, _)| paths.contains(index));
        let mut chosen: Vec<&mut R> = chosen.map(|(_, path)| path.as_mut()).collect();
        for path in &mut chosen {
            if let Some(peer) = foreign_key(*path, peers) {
                if path.keys()?.contains(&key) {
                    path.preempt(peer, key)?;
                }
                return Ok(Restored::SharedInitiator(peer));
            }
        }
        // A registration that reported an error may have been executed, so the undo below covers all chosen paths.
        let registered = chosen.iter_mut().map(|path| path.register(key)).filter(Result::is_ok).count();
        if is_member() || mutant!(RegistrationNotRechecked) {
            return Ok(Restored::Paths(registered));
        }
        let undo = |path: &mut &mut R| path.unregister(key).is_ok() || matches!(path.has_key(key), Ok(false));
        let still_registered = chosen.iter_mut().map(undo).filter(|is_undone| !is_undone).count();
        Ok(if still_registered == 0 { Restored::Fenced } else { Restored::Unsafe })
    }

    /// Removes this node's key, also from failed paths. The reservation ends with the last registration.
    ///
    /// # Errors
    /// The key is still listed.
    pub fn unregister(&mut self) -> Result<(), FenceError> {
        let key = self.key;
        let last = self.paths.iter_mut().position(|path| matches!(path.has_key(key), Ok(true))).unwrap_or(0);
        // Errors are ignored and the final list of keys decides, because with `ALL_TG_PT` one command unregisters
        // several paths.
        for (_, path) in self.paths.iter_mut().enumerate().filter(|(index, _)| *index != last) {
            path.unregister(key).ok();
        }
        let mut result = Ok(());
        if let Some(path) = self.paths.get_mut(last) {
            if path.keys().is_ok_and(|keys| keys.iter().filter(|listed| **listed == key).count() > 1) {
                result = path.preempt(key, key);
            }
            result = result.and(path.unregister(key));
        }
        if self.keys()?.contains(&key) {
            result.and(Err(not_confirmed("this node is still registered")))
        } else {
            Ok(())
        }
    }

    /// Whether this node is still registered and the disk is still reserved. A disk that has lost its reservation
    /// accepts the writes of fenced nodes again.
    ///
    /// # Errors
    /// A command failed on all paths.
    pub fn is_in_force(&mut self) -> Result<bool, FenceError> {
        Ok(!self.paths.is_empty() && self.keys()?.contains(&self.key) && self.is_reserved()?)
    }

    /// Removes the key `victim`, unless another survivor has done so. Afterwards the disk accepts no write of the
    /// victim. It never resets the logical unit, which can stall every node until the target gives up a dead
    /// connection.
    ///
    /// # Errors
    /// The victim may still be able to write.
    pub fn preempt(&mut self, victim: u64) -> Result<Preempted, FenceError> {
        let key = self.key;
        if victim == key || victim == 0 {
            return Err(unusable("the victim uses the same key as this node"));
        }
        self.require_common_state()?;
        let mut is_aborted = false;
        if self.keys()?.contains(&victim) {
            match on_any_path(&mut self.paths, |path| {
                path.preempt_and_abort(key, victim).map(|()| path.aborts_writes())
            }) {
                Ok(aborts_writes) => is_aborted = aborts_writes,
                // Another survivor was faster.
                Err(_) if !self.keys()?.contains(&victim) => {}
                Err(_) => {
                    let preempted = on_any_path(&mut self.paths, |path| path.preempt(key, victim));
                    if self.keys()?.contains(&victim) {
                        preempted?;
                    }
                }
            }
        } else if !self.verified_keys.contains(&victim) && !mutant!(UnverifiedKeyCounts) {
            return Err(not_confirmed(
                "the victim's key was already missing, so it may write with another registration",
            ));
        }
        self.confirm(victim)?;
        Ok(if is_aborted || mutant!(AcceptedWritesNotAwaited) { Preempted::Aborted } else { Preempted::Draining })
    }

    /// Verifies that the reservation excludes the key `victim`.
    ///
    /// # Errors
    /// It does not, or the disk does not respond.
    pub fn confirm(&mut self, victim: u64) -> Result<(), FenceError> {
        let keys = self.keys()?;
        if keys.contains(&victim) {
            return Err(not_confirmed("the victim is still registered"));
        }
        if (!keys.contains(&self.key) || !self.is_reserved()?) && !mutant!(LostReservationCounts) {
            return Err(not_confirmed("this node's registration or the reservation was lost"));
        }
        if mutant!(LostReservationCounts) { Ok(()) } else { self.verify_other_paths(Some(victim)) }
    }
}

/// The keys of those `nodes` whose machine has none of `keys`. A reservation would block their writes.
#[must_use]
pub(crate) fn without_registration(nodes: &[(u64, NodeDescriptor)], keys: &[u64]) -> Vec<u64> {
    let registered: Vec<&NodeDescriptor> =
        nodes.iter().filter(|(key, _)| keys.contains(key)).map(|(_, descriptor)| descriptor).collect();
    let is_covered =
        |descriptor: &NodeDescriptor| registered.iter().any(|other| other.host.same_boot(&descriptor.host));
    nodes
        .iter()
        .filter(|(key, descriptor)| !keys.contains(key) && !is_covered(descriptor))
        .map(|(key, _)| *key)
        .collect()
}

fn unusable(reason: &str) -> FenceError {
    FenceError::Unusable { method: NAME, reason: reason.to_owned() }
}

fn not_confirmed(reason: &str) -> FenceError {
    FenceError::NotConfirmed { method: NAME, reason: reason.to_owned() }
}

/// Whether the path lists `key`; `None` if it does not work.
fn lists_key(path: &mut (impl Reservations + ?Sized), key: u64) -> Option<bool> {
    path.keys().ok().map(|keys| keys.contains(&key))
}

/// The key among `peers` with which the path is registered, if any.
fn foreign_key(path: &mut (impl Reservations + ?Sized), peers: &[u64]) -> Option<u64> {
    let listed = path.keys().ok()?;
    let peers: Vec<u64> = peers.iter().copied().filter(|peer| listed.contains(peer)).collect();
    // The kernel logs each conflict, so the usual case is tested first.
    if peers.is_empty() || matches!(path.has_key(0), Ok(true)) {
        return None;
    }
    peers.into_iter().find(|peer| matches!(path.has_key(*peer), Ok(true)))
}

/// Runs `action` on every path. Succeeds if it succeeds on at least one.
fn on_all_paths<R: ?Sized>(
    paths: &mut [Box<R>],
    action: impl FnMut(&mut R) -> Result<(), FenceError>,
) -> Result<(), FenceError> {
    paths.iter_mut().map(Box::as_mut).map(action).reduce(Result::or).unwrap_or_else(|| Err(unusable(NO_PATH)))
}

/// Runs `action` on one path after another until it succeeds.
fn on_any_path<R: ?Sized, T>(
    paths: &mut [Box<R>],
    mut action: impl FnMut(&mut R) -> Result<T, FenceError>,
) -> Result<T, FenceError> {
    let mut result = Err(unusable(NO_PATH));
    for path in paths {
        result = action(path);
        if result.is_ok() {
            break;
        }
    }
    result
}
