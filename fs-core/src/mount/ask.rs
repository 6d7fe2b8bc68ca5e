//! Asks the peers to add a journal for a mounting node. `peers/node_glock.rs` serves the request.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::select;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Semaphore;

use crate::env::Env;
use crate::glock::Glocks;
use crate::glock::service::{Mode, Name};
use crate::interrupt::{Interrupt, interruptible};

/// How long nodes may take to add a journal.
const JOURNAL_MAX: Duration = Duration::from_secs(60);

/// Interrupts the lock requests when its semaphore is closed.
struct Bell(Arc<Semaphore>);

impl Interrupt for Bell {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {
            // The semaphore has no permits, so this returns only when it is closed.
            self.0.acquire().await.ok();
        })
    }
}

/// Asks the nodes of all `journals` to add one. Returns when the first of them has tried, or on a timeout.
pub(crate) async fn for_a_journal(glocks: &Glocks, env: &dyn Env, journals: u32) {
    let bell = Arc::new(Semaphore::new(0));
    let ask = |jid| {
        let bell = Box::new(Bell(Arc::clone(&bell)));
        async move {
            // The grant itself is the reply. Demote at once, so that the peer can reacquire its glock.
            let lock = interruptible(bell, glocks.lock(Name::node(jid), Mode::Shared)).await;
            lock.map(|lock| lock.give_back(Mode::Unlocked)).is_ok()
        }
    };
    let mut asked: FuturesUnordered<_> = (0..journals).map(ask).collect();
    {
        let answered = pin!(async { while asked.next().await == Some(false) {} });
        select(answered, env.sleep(JOURNAL_MAX)).await;
    }
    bell.close();
    while asked.next().await.is_some() {}
}
