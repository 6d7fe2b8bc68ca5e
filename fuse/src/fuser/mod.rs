//! The transport that uses the fuser library: an independent implementation of the protocol, against which tests
//! check the native transport. docs/internals/testing.md lists its limits.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use super::TransportOptions;
use super::drive::OperationDriver;
use super::native::{FuseChannel, Notifier, Retrievals};
use super::service::Service;

mod convert;
mod reply;
mod time;
mod transport;

use transport::FuserTransport;

/// A connection that has completed the INIT handshake.
pub(crate) struct FuserSession<S: Service> {
    inner: fuser::Session<FuserTransport<S>>,
    notifications: OwnedFd,
}

impl<S: Service> FuserSession<S> {
    /// Performs the INIT handshake.
    ///
    /// # Errors
    /// Those of reading from or writing to `/dev/fuse`.
    pub(crate) fn open(
        fuse: OwnedFd,
        service: Arc<S>,
        driver: OperationDriver,
        options: TransportOptions,
    ) -> io::Result<Self> {
        // fuser supports only some notifications, and hides their errors.
        let notifications = fuse.try_clone()?;
        let transport = FuserTransport::new(service, driver, options);
        let mut config = fuser::Config::default();
        config.n_threads = Some(options.threads.max(1));
        config.clone_fd = true;
        // The kernel checks permissions (`default_permissions`), so fuser admits all users.
        let inner = fuser::Session::from_fd(transport, fuse, fuser::SessionACL::All, config)?;
        Ok(Self { inner, notifications })
    }

    /// A sender of notifications on this connection.
    pub(crate) fn notifier(&self) -> Option<Notifier> {
        let channel = FuseChannel::new(self.notifications.try_clone().ok()?);
        Some(Notifier::new(Arc::new(channel), Arc::<Retrievals>::default()))
    }

    /// Serves requests until the filesystem is unmounted.
    ///
    /// # Errors
    /// Those of reading from `/dev/fuse`, except the ones that signal an unmount.
    pub(crate) fn run(self) -> io::Result<()> {
        self.inner.run()
    }
}
