//! Runs a FUSE connection from INIT to the unmount, with either transport.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use tokio::runtime::Handle;

use super::drive::OperationDriver;
use super::fuser::{FuserSession, HeldDestroy};
use super::interruption::InFlightRequests;
use super::native::intercept::Interceptor;
use super::native::{NativeSession, Notifier, PendingDestroy};
use super::service::Service;
use super::{Transport, TransportOptions};

/// A connection that has completed the INIT handshake. The mount is usable as soon as [`Session::run`] runs.
pub struct Session<S: Service> {
    inner: Inner<S>,
    driver: OperationDriver,
    service: Arc<S>,
}

enum Inner<S: Service> {
    Native(NativeSession<S>),
    Fuser(FuserSession<S>),
}

/// The result of a finished session. On `fuseblk`, umount(2) returns when this is dropped.
#[derive(Debug)]
#[must_use = "umount(2) returns when it is dropped, so that everything has to be on disk before"]
pub struct Ended {
    _native: Option<PendingDestroy>,
    _fuser: Option<HeldDestroy>,
}

impl<S: Service> Session<S> {
    /// Performs the INIT handshake on `fuse`, the `/dev/fuse` descriptor of a mount. With an interceptor, the
    /// connection may be one that an earlier daemon has opened.
    ///
    /// # Errors
    /// Those of reading from or writing to `/dev/fuse`.
    pub fn open(
        fuse: OwnedFd,
        service: Arc<S>,
        runtime: Handle,
        options: TransportOptions,
        interceptor: Option<Arc<dyn Interceptor>>,
    ) -> io::Result<Self> {
        let driver = OperationDriver::new(runtime);
        let inner = match options.transport {
            Transport::Native => {
                Inner::Native(NativeSession::open(fuse, Arc::clone(&service), driver.clone(), options, interceptor)?)
            }
            Transport::Fuser => Inner::Fuser(FuserSession::open(fuse, Arc::clone(&service), driver.clone(), options)?),
        };
        let session = Self { inner, driver, service };
        if let Some(notifier) = session.notifier() {
            session.service.set_notifier(notifier);
        }
        Ok(session)
    }

    /// A sender of notifications on this connection. `None` if no file descriptor is available.
    #[must_use]
    pub fn notifier(&self) -> Option<Notifier> {
        match &self.inner {
            Inner::Native(session) => session.notifier(),
            Inner::Fuser(session) => session.notifier(),
        }
    }

    pub const fn service(&self) -> &Arc<S> {
        &self.service
    }

    /// The requests in flight. With fuser, which does not expose them, this is always empty.
    #[must_use]
    pub fn in_flight(&self) -> Arc<InFlightRequests> {
        match &self.inner {
            Inner::Native(session) => session.in_flight(),
            Inner::Fuser(_) => Arc::default(),
        }
    }

    /// Serves requests until the session ends, and waits for the operations in flight.
    ///
    /// # Errors
    /// Those of reading from `/dev/fuse`, except the ones that signal an unmount.
    pub fn run(self) -> io::Result<Ended> {
        let in_flight = self.in_flight();
        let served = match self.inner {
            Inner::Native(session) => session.run().map(|destroy| Ended { _native: Some(destroy), _fuser: None }),
            Inner::Fuser(session) => session.run().map(|destroy| Ended { _native: None, _fuser: Some(destroy) }),
        };
        in_flight.abandon();
        self.service.ending();
        self.driver.wait_until_idle();
        served
    }
}
