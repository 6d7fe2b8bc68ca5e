//! Fencing by the disk itself: registrations of all nodes, a reservation that lets only registered ones write, and
//! preempt-and-abort, which ends a victim's registration and drops its commands that are on their way.
//!
//! The type is "write exclusive, all registrants": it does not end when the node that made it leaves. The key is the nonce
//! of the mount, so a late preemption never hits a victim's next life.

use super::{FenceError, FenceMethod, Target};

const NAME: &str = "reservation";

/// One path to a disk that knows reservations.
pub trait Reservations {
    /// Registers `key` for this path, whatever was registered before.
    ///
    /// # Errors
    /// What the disk, or the operating system, said.
    fn register(&mut self, key: u64) -> Result<(), FenceError>;

    /// Ends the registration of `key` on this path.
    ///
    /// # Errors
    /// As above.
    fn unregister(&mut self, key: u64) -> Result<(), FenceError>;

    /// Makes the reservation, if there is none of this type.
    ///
    /// # Errors
    /// As above.
    fn reserve(&mut self, key: u64) -> Result<(), FenceError>;

    /// Ends all registrations of `victim`, and drops its commands.
    ///
    /// # Errors
    /// As above.
    fn preempt_and_abort(&mut self, key: u64, victim: u64) -> Result<(), FenceError>;

    /// Drops everybody's commands that are on their way, if the others can bear that: they send theirs again. `false`: it was
    /// not done, and what [`preempt_and_abort`](Self::preempt_and_abort) answered is all that is known.
    ///
    /// # Errors
    /// It was tried, and commands may still be on their way.
    fn drop_commands(&mut self) -> Result<bool, FenceError> {
        Ok(false)
    }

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

impl<R: Reservations + ?Sized> Reservations for Box<R> {
    fn register(&mut self, key: u64) -> Result<(), FenceError> {
        (**self).register(key)
    }

    fn unregister(&mut self, key: u64) -> Result<(), FenceError> {
        (**self).unregister(key)
    }

    fn reserve(&mut self, key: u64) -> Result<(), FenceError> {
        (**self).reserve(key)
    }

    fn preempt_and_abort(&mut self, key: u64, victim: u64) -> Result<(), FenceError> {
        (**self).preempt_and_abort(key, victim)
    }

    fn drop_commands(&mut self) -> Result<bool, FenceError> {
        (**self).drop_commands()
    }

    fn keys(&mut self) -> Result<Vec<u64>, FenceError> {
        (**self).keys()
    }

    fn is_reserved(&mut self) -> Result<bool, FenceError> {
        (**self).is_reserved()
    }
}

/// Fencing over all paths of this node to the disk.
pub struct ReservationFence<R> {
    paths: Vec<R>,
    key: u64,
}

impl<R: Reservations> ReservationFence<R> {
    /// For a node whose nonce is `key`. A path that is left out is a way around every fence.
    pub fn new(paths: Vec<R>, key: u64) -> Self {
        Self { paths, key }
    }

    /// Goes on over these paths: some may have gone since, and come back as other devices.
    pub fn use_paths(&mut self, paths: Vec<R>) {
        self.paths = paths;
    }

    /// Registers another nonce, for the next life of this mount.
    ///
    /// # Errors
    /// The first path that failed.
    pub fn renew(&mut self, key: u64) -> Result<(), FenceError> {
        self.key = key;
        self.probe()
    }

    /// Whether the disk lets only registered nodes write. Changes nothing there.
    ///
    /// # Errors
    /// What the disk said.
    pub fn is_reserved(&mut self) -> Result<bool, FenceError> {
        any(&mut self.paths, Reservations::is_reserved)
    }

    /// Ends this node's registration. The reservation ends with the last one.
    ///
    /// # Errors
    /// The first path that failed.
    pub fn give_up(&mut self) -> Result<(), FenceError> {
        self.paths.iter_mut().try_for_each(|path| path.unregister(self.key))
    }

    /// Whether this node is still registered, and the disk still keeps others out: a disk that lost its reservations has
    /// let everybody in again who was fenced.
    ///
    /// # Errors
    /// What the disk said.
    pub fn is_in_force(&mut self) -> Result<bool, FenceError> {
        for path in &mut self.paths {
            if !path.keys()?.contains(&self.key) || !path.is_reserved()? {
                return Ok(false);
            }
        }
        Ok(!self.paths.is_empty())
    }
}

impl<R: Reservations> FenceMethod for ReservationFence<R> {
    fn name(&self) -> &'static str {
        NAME
    }

    /// Registers on every path, reserves, and reads back.
    fn probe(&mut self) -> Result<(), FenceError> {
        if self.paths.is_empty() {
            return Err(FenceError::Unusable { method: NAME, reason: "no path to the disk".to_owned() });
        }
        for path in &mut self.paths {
            path.register(self.key)?;
        }
        for path in &mut self.paths {
            path.reserve(self.key)?;
        }
        if self.is_in_force()? {
            return Ok(());
        }
        let reason = "the disk accepted this node's registration but does not list its key".to_owned();
        Err(FenceError::Unusable { method: NAME, reason })
    }

    fn fence(&mut self, target: &Target) -> Result<(), FenceError> {
        let victim = target.node.nonce.0;
        if victim == self.key || victim == 0 {
            return Err(FenceError::Unusable {
                method: NAME,
                reason: "the victim uses the same key as this node".to_owned(),
            });
        }
        // Its registration may be gone already: another survivor was faster. Then the disk answers with a conflict, and the
        // list of keys tells.
        let preempted = any(&mut self.paths, |path| path.preempt_and_abort(self.key, victim));
        // The list is the disk's, whichever path it is read by; some may be down.
        let keys = any(&mut self.paths, Reservations::keys)?;
        if keys.contains(&victim) {
            let reason = "the victim is still registered".to_owned();
            return preempted.and(Err(FenceError::NotProven { method: NAME, reason }));
        }
        if !keys.contains(&self.key) || !self.is_reserved()? {
            let reason = "this node's registration or the reservation was lost".to_owned();
            return Err(FenceError::NotProven { method: NAME, reason });
        }
        // Nothing new of the victim gets in. What it had sent before is another matter: Linux as a target (LIO) ends the
        // registration, says that all is well, and lets the writes land. And after a conflict nobody knows.
        let is_dropped = any(&mut self.paths, Reservations::drop_commands)?;
        if is_dropped { Ok(()) } else { preempted }
    }
}

/// Does something on the first path where that works.
fn any<R, T>(paths: &mut [R], mut action: impl FnMut(&mut R) -> Result<T, FenceError>) -> Result<T, FenceError> {
    let mut answer = Err(FenceError::Unusable { method: NAME, reason: "no path to the disk".to_owned() });
    for path in paths {
        answer = action(path);
        if answer.is_ok() {
            break;
        }
    }
    answer
}
