//! Asks the peers to add a journal. `peers::asked` replies.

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

/// Ends waiting when it is closed.
struct Bell(Arc<Semaphore>);

impl Interrupt for Bell {
    fn came(&self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {
            // It has no permits, only an end.
            self.0.acquire().await.ok();
        })
    }
}

/// Asks the nodes of all `journals` for one more. Returns when the first of them has done what it can.
pub(crate) async fn for_a_journal(glocks: &Glocks, env: &dyn Env, journals: u32) {
    let bell = Arc::new(Semaphore::new(0));
    let ask = |jid| {
        let bell = Box::new(Bell(Arc::clone(&bell)));
        async move {
            // Each has its own business, and takes the lock again.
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
