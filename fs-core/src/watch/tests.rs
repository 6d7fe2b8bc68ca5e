use std::pin::Pin;

use futures_util::FutureExt;
use tokio::time::Instant;

use super::*;
use crate::types::Timestamp;

const WATCHED: InodeNo = InodeNo::new(7).unwrap();
const OTHER: InodeNo = InodeNo::new(8).unwrap();

struct TokioClock(Instant);

impl Env for TokioClock {
    fn now(&self) -> Timestamp {
        Timestamp::default()
    }

    fn monotonic(&self) -> Duration {
        self.0.elapsed()
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

struct NoMappings;

impl Mappings for NoMappings {
    fn write_back<'a>(
        &'a self,
        _: &'a (dyn Fn(InodeNo) -> bool + Sync),
        _: BoxFuture<'static, ()>,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }
}

fn set_up() -> (Watches, Arc<dyn Env>) {
    let watches = Watches::default();
    watches.mappings.get_or_init(|| Box::new(NoMappings));
    (watches, Arc::new(TokioClock(Instant::now())))
}

fn watch(watches: &Watches, env: &dyn Env) {
    watches.begin(env, 1).and(watches.add(env, 1, &[WATCHED])).unwrap();
}

fn collect(watches: &Watches) -> Option<Vec<Part<Vec<u8>>>> {
    watches.collect(1, |record| std::iter::from_fn(|| Some(record.pop()?.1)).collect()).ok()
}

#[tokio::test]
async fn an_operation_from_before_the_watch_counts_until_its_end() {
    let (watches, env) = set_up();
    let running = watches.begin_change(&*env, [(WATCHED, Part::range(0, 1)), (OTHER, Part::ALL)]);
    watch(&watches, &*env);
    for _ in 0..2 {
        assert_eq!(collect(&watches).unwrap(), [Part::ATTRIBUTES]);
    }
    drop(running);
    assert_eq!(collect(&watches).unwrap(), [Part::range(0, 4096), Part::ATTRIBUTES]);
    assert_eq!(collect(&watches).unwrap(), []);
}

#[tokio::test]
async fn a_pause_delays_only_watched_inodes_and_ends_without_its_copy() {
    let (watches, env) = set_up();
    let change = |ino| watches.end_of_pause(&env, &[(ino, Part::ALL)]).unwrap_or_else(|| Box::pin(async {}));
    watch(&watches, &*env);
    watches.pause(&env, 1).await.unwrap();
    assert!(change(OTHER).now_or_never().is_some());
    let mut paused = change(WATCHED);
    assert!((&mut paused).now_or_never().is_none());
    watches.resume(1).unwrap();
    assert!(paused.now_or_never().is_some());

    let began = Instant::now();
    watches.pause(&env, 1).await.unwrap();
    change(WATCHED).await;
    assert!(began.elapsed() >= PAUSE_MAX);
    watches.pause(&env, 1).await.unwrap();
    assert!(change(WATCHED).now_or_never().is_some(), "the same pause cannot be renewed");
}

#[tokio::test]
async fn a_reused_number_is_not_watched_and_a_large_record_ends_the_watch() {
    let (watches, env) = set_up();
    watch(&watches, &*env);
    watches.note_reuse(WATCHED);
    drop(watches.begin_change(&*env, [(WATCHED, Part::ALL)]));
    assert_eq!(collect(&watches).unwrap(), []);

    let inodes = Vec::from_iter((1..=8).filter_map(InodeNo::new));
    watches.add(&*env, 1, &inodes).unwrap();
    for ino in inodes {
        drop(watches.begin_change(&*env, [(ino, Part::range(0, 1 << 43))]));
    }
    assert_eq!(collect(&watches), None);
}
