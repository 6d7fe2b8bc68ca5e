//! Defines the interface through which the `takeover` layer records, defers and refuses the requests of a session.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use fs_core::glock::calls::CallRecord;
use futures_util::future::BoxFuture;

use super::channel::Buffer;
use super::decode::Negotiated;
use super::request::{FuseRequest, RequestHeader};
use super::serve::SessionFlow;
use super::stoppable::StoppableThreads;
use crate::{Entry, Errno, FuseNodeId, Requester};

/// The interceptor's record of one request. The transport only passes it back.
pub type Receipt = &'static [AtomicU64];

/// Sees each request before the service does.
pub trait Interceptor: Debug + Send + Sync {
    /// The result of INIT. Calls `negotiate` unless an earlier daemon has done so.
    fn negotiated(&self, negotiate: &mut dyn FnMut() -> io::Result<Negotiated>) -> io::Result<Negotiated>;
    /// The threads that read requests.
    fn readers(&self) -> &StoppableThreads;
    /// Executes the deferred requests. Called before the first read, and after a pause.
    fn replay(self: Arc<Self>, session: Arc<dyn RequestExecutor>) -> SessionFlow;
    /// Blocks until the requests that a pause has deferred have been started.
    fn await_replay(&self);
    /// Allocates a record for the next request. Also returns the memory into which the kernel writes the start of that
    /// request.
    fn reserve(&self) -> (Receipt, &'static [AtomicU64]);
    /// Whether the interceptor defers the request that has just been read.
    fn defers(&self, receipt: Receipt, buffer: &Buffer) -> bool;
    /// Checks a request that needs a reply, and translates its node IDs for the service.
    fn begin(
        self: Arc<Self>,
        receipt: Receipt,
        header: &mut RequestHeader,
        request: Option<&mut FuseRequest>,
    ) -> Box<dyn InterceptedRequest>;
    /// Frees the record of a request that is not passed to `begin`.
    fn end(&self, receipt: Receipt);
    /// Handles a FORGET. Returns the node ID and the count to pass on to the service, if any.
    fn forget(&self, id: FuseNodeId, count: u64) -> Option<(FuseNodeId, u64)>;
    /// Records an INTERRUPT. Returns whether the interrupted request is deferred.
    fn interrupt(&self, unique: u64) -> bool;
    /// The kernel's node ID of the file that the service knows as `node`. `None`: the kernel does not know it.
    fn id_of(&self, node: FuseNodeId) -> Option<FuseNodeId>;
}

/// An intercepted request, from its admission to its reply.
pub trait InterceptedRequest: Debug + Send + Sync {
    /// Waits until the service may execute the request. On an error, the request fails with that error.
    fn admit<'a>(&'a mut self, requester: &'a Requester) -> BoxFuture<'a, Result<(), Errno>>;
    /// Marks the request as having changed nothing so far. The result must learn when the request begins to change
    /// the volume.
    fn watch_change(&self) -> Option<Box<dyn ChangeWatch>>;
    /// Records a reference that the reply passes to the kernel, and returns the entry as the kernel is to see it.
    fn bind(&self, entry: &Entry) -> Entry;
    /// Limits the timeout that the reply gives to attributes or to a negative entry.
    fn limit_timeout(&self, timeout: Duration) -> Duration;
    /// Records an open file description of `created`, or else of the request's inode. Returns its handle, which is
    /// never 0.
    fn open(&self, created: Option<FuseNodeId>, handle: u64) -> u64;
    /// Whether the description of an OPENDIR may be listed from the kernel's cache.
    fn may_cache_readdir(&self) -> bool;
    /// Whether the data of a READ may be sent to the kernel.
    fn may_deliver(&self) -> BoxFuture<'_, bool>;
    /// Calls `send` with the error number of the reply, unless the request is left to the next process.
    fn reply(self: Box<Self>, errno: i32, send: &dyn Fn(i32));
}

/// Follows the effects of a request, so that the next daemon can repeat it if that is safe.
pub trait ChangeWatch: CallRecord {
    /// The request is about to change the volume on this node.
    fn on_change(&self);
}

/// The part of a session that an interceptor uses to execute deferred requests.
pub trait RequestExecutor: Send + Sync {
    /// Executes a deferred request.
    fn execute_deferred(&self, receipt: Receipt, unique: u64, bytes: &[u8], is_interrupted: bool) -> SessionFlow;
    /// Runs a task that the end of the session waits for.
    fn spawn(&self, task: BoxFuture<'static, ()>);
}
