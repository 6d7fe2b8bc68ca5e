//! Asks the peers to add a journal for a mounting node. `peers/node_glock.rs` serves the request.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::select;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Semaphore;

use crate::glock::Glocks;
use crate::glock::interrupt::{Interrupt, interruptible};
use crate::glock::service::{Mode, Name};
use crate::types::env::Env;

/// How long nodes may take to add a journal.
const ADD_JOURNAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Interrupts the lock requests when its semaphore is closed.
struct CancelOnClose(Arc<Semaphore>);

impl Interrupt for CancelOnClose {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {
            // The semaphore has no permits, so this returns only when it is closed.
            self.0.acquire().await.ok();
        })
    }
}

/// Asks the nodes of all `journals` to add one. Returns when the first of them has tried, or on a timeout.
pub(crate) async fn request_from_peers(glocks: &Glocks, env: &dyn Env, journals: u32) {
    let cancel = Arc::new(Semaphore::new(0));
    let request = |jid| {
        let cancel = Box::new(CancelOnClose(Arc::clone(&cancel)));
        async move {
            // The grant itself is the reply. Demote at once, so that the peer can reacquire its glock.
            let lock = interruptible(cancel, glocks.lock(Name::node(jid), Mode::Shared)).await;
            lock.map(|lock| lock.demote(Mode::Unlocked)).is_ok()
        }
    };
    let mut requests: FuturesUnordered<_> = (0..journals).map(request).collect();
    {
        let first_reply = pin!(async { while requests.next().await == Some(false) {} });
        select(first_reply, env.sleep(ADD_JOURNAL_TIMEOUT)).await;
    }
    cancel.close();
    while requests.next().await.is_some() {}
}
