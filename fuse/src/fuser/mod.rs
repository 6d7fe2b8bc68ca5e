//! The transport that uses the fuser library: an independent implementation of the protocol, against which tests
//! check the native transport. docs/internals/testing.md lists its limits.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock, mpsc};
use std::thread::{self, JoinHandle, ThreadId};

use super::TransportOptions;
use super::drive::OperationDriver;
use super::native::Notifier;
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
    on_destroy: Arc<DestroyHook>,
}

/// How a session ends: with DESTROY, whose reply waits until the sender is dropped, or without it.
type End = io::Result<Option<mpsc::Sender<()>>>;

/// The thread that runs the session, and the channel for the session's end. It is empty before the session runs.
#[derive(Default)]
struct DestroyHook(OnceLock<(ThreadId, mpsc::Sender<End>)>);

impl DestroyHook {
    /// Blocks the reader of DESTROY, because fuser replies when its callback returns. If a session ends without that
    /// request, fuser makes the same callback on the session's thread.
    fn hold_reply(&self) {
        if let Some((_, ends)) = self.0.get().filter(|(session, _)| *session != thread::current().id()) {
            let (release, released) = mpsc::channel();
            ends.send(Ok(Some(release))).ok();
            released.recv().ok();
        }
    }
}

/// The reply to DESTROY, if the kernel has sent that. Dropping this sends the reply, which completes the unmount.
#[derive(Debug)]
pub(crate) struct HeldDestroy {
    release: Option<mpsc::Sender<()>>,
    session: Option<JoinHandle<()>>,
}

impl Drop for HeldDestroy {
    fn drop(&mut self) {
        self.release = None;
        self.session.take().map(JoinHandle::join);
    }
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
        // fuser lacks RETRIEVE, and turns the ENOENT of an invalidation into success.
        let notifications = fuse.try_clone()?;
        let on_destroy = Arc::<DestroyHook>::default();
        let transport = FuserTransport { service, driver, options, on_destroy: Arc::clone(&on_destroy) };
        let mut config = fuser::Config::default();
        config.n_threads = Some(options.threads.max(1));
        config.clone_fd = true;
        // The kernel checks permissions (`default_permissions`), so fuser admits all users.
        let inner = fuser::Session::from_fd(transport, fuse, fuser::SessionACL::All, config)?;
        Ok(Self { inner, notifications, on_destroy })
    }

    /// A sender of notifications on this connection.
    pub(crate) fn notifier(&self) -> Option<Notifier> {
        self.notifications.try_clone().ok().map(Notifier::from_fd)
    }

    /// Serves requests until the filesystem is unmounted, or DESTROY arrives.
    ///
    /// # Errors
    /// Those of reading from `/dev/fuse`, except the ones that signal an unmount.
    pub(crate) fn run(self) -> io::Result<HeldDestroy> {
        let Self { inner, on_destroy, .. } = self;
        let (ends, ended) = mpsc::channel();
        let session = thread::Builder::new().name("lunfs-fuser".to_owned()).spawn(move || {
            on_destroy.0.get_or_init(|| (thread::current().id(), ends.clone()));
            ends.send(inner.run().map(|()| None)).ok();
        })?;
        Ok(HeldDestroy { release: ended.recv().map_err(io::Error::other)??, session: Some(session) })
    }
}
