//! Tests the quota mode that is stored on the volume, and the count of the usage while the volume is in use.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fs_core::format::block_size::BlockSize;
use fs_core::fs::{Fs, MountOptions};
use fs_core::quota::{QuotaMode, QuotaSetting};
use fs_core::types::attr::Timestamp;
use fs_core::types::env::Env;
use futures_util::future::join;

use super::quota::{assert_counted, caller, change, mount};
use crate::common::{ForkDisk, Maker, Rng, new_volume, run};

/// Its monotonic clock advances with each reading, so that a count pauses between its steps.
#[derive(Debug, Default)]
struct SteppingEnv(AtomicU64);

impl Env for SteppingEnv {
    fn now(&self) -> Timestamp {
        Timestamp { sec: 1_700_000_000, nsec: 1 }
    }

    fn monotonic(&self) -> Duration {
        Duration::from_millis(self.0.fetch_add(1, Ordering::Relaxed))
    }

    fn sleep(&self, duration: Duration) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(tokio::time::sleep(duration))
    }
}

/// A volume without quotas, whose files have more owners than one step of a count takes.
async fn used_volume() -> (Arc<ForkDisk>, Arc<Fs>) {
    let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::new(4096).unwrap()).await);
    let fs = Fs::mount(disk.clone(), MountOptions::default(), Arc::new(SteppingEnv::default())).await.unwrap();
    for id in 0..900 {
        let name = format!("f{id}");
        let attr = fs.mknod(fs.root(), name.as_bytes(), 0o100_644, (0, 0), caller(id * 7, id * 3)).await.unwrap();
        fs.forget(attr.ino, 1);
    }
    (disk, fs)
}

fn is_midway(setting: Option<QuotaSetting>) -> bool {
    setting.is_some_and(|setting| !setting.is_counted() && setting.counted_until.0 > 0)
}

#[test]
fn a_count_is_exact_beside_changes_and_is_repeated_after_a_crash() {
    run(async {
        let (disk, fs) = used_volume().await;
        let (mut rng, mut names) = (Rng::from_state(1), (0..900).map(|id| format!("f{id}").into_bytes()).collect());
        let (is_done, mut crashed, mut changes) = (Cell::new(false), None, 0);
        let count = async {
            fs.set_quota_mode(QuotaMode::On, false).await.unwrap();
            is_done.set(true);
        };
        let work = async {
            while !is_done.get() {
                // More changes would fill the volume.
                if is_midway(fs.quota_setting()) && changes < 300 {
                    fs.sync().await.unwrap();
                    crashed.get_or_insert_with(|| Arc::new(disk.fork()));
                    change(&fs, &mut rng, &mut names, 4096, &mut 0).await;
                    changes += 1;
                }
                tokio::task::yield_now().await;
            }
        };
        join(count, work).await;
        assert!(changes > 0);
        fs.unmount().await.unwrap();
        assert_counted(&disk, "after the count").await;

        let crashed = crashed.unwrap();
        let fs = mount(&crashed, QuotaMode::Off, false).await;
        assert!(is_midway(fs.quota_setting()));
        fs.set_quota_mode(QuotaMode::On, false).await.unwrap();
        fs.unmount().await.unwrap();
        assert_counted(&crashed, "after the crash").await;
    });
}

#[test]
fn a_mount_without_the_option_accounts_as_the_volume_says() {
    run(async {
        let (disk, fs) = used_volume().await;
        fs.set_quota_mode(QuotaMode::Account, false).await.unwrap();
        fs.unmount().await.unwrap();
        let fs = mount(&disk, QuotaMode::Off, false).await;
        let (mut rng, mut names) = (Rng::from_state(2), Vec::new());
        for _ in 0..200 {
            change(&fs, &mut rng, &mut names, 4096, &mut 0).await;
        }
        fs.unmount().await.unwrap();
        assert_counted(&disk, "after a mount without the option").await;
    });
}

#[test]
fn changes_that_a_crash_has_left_pending_are_not_added_to_a_count() {
    run(async {
        let disk = Arc::new(new_volume(Maker::Lunfs, BlockSize::MAX).await);
        let fs = mount(&disk, QuotaMode::On, false).await;
        fs.mkdir(fs.root(), b"home", 0o755, caller(7, 7)).await.unwrap();
        fs.sync().await.unwrap();
        let crashed = Arc::new(disk.fork());
        let fs = mount(&crashed, QuotaMode::Off, false).await;
        fs.set_quota_mode(QuotaMode::On, false).await.unwrap();
        fs.unmount().await.unwrap();
        mount(&crashed, QuotaMode::Off, false).await.unmount().await.unwrap();
        assert_counted(&crashed, "after the next mount").await;
    });
}
