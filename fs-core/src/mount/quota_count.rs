//! Sets the volume's quota mode, and counts the usage of users and groups while the volume is in use.
//!
//! A count reads all dinodes in the order of their blocks. It works in steps, each of which stops the changes of all
//! nodes, so that it can read the disk without glocks. Between the steps, programs run for as long as a step has taken.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;

use crate::error::{FsError, one_line};
use crate::format::meta::BlockKind;
use crate::glock::interrupt::{InterruptibleSteps, unless_interrupted, with_lock_timeout};
use crate::glock::service::{Kind, Mode, Name};
use crate::mount::{clean, counts, freeze, jindex};
use crate::quota::charge::InodeCharge;
use crate::quota::{self, QuotaId, QuotaMode, QuotaSetting, leftover, setting};
use crate::types::BlockAddr;
use crate::volume::{Volume, groups};

/// Held to change the setting, until the count is complete. No inode has this number.
const COUNT: Name = Name { kind: Kind::Quota, number: 2 };
/// How long a node waits for that glock before it concludes that another node is counting.
const COUNT_WAIT: Duration = Duration::from_secs(1);
/// A step ends after this time, because writes on all nodes wait for it.
const STEP_TIME: Duration = Duration::from_secs(1);
/// It also ends at this many users and groups, whose usage one transaction must hold.
const STEP_IDS: usize = 512;
/// One read covers the dinodes within this many blocks. Cloud disks count 256 KiB as one request.
const READ_BLOCKS: u64 = 64;
const CONCURRENT_READS: usize = 32;

type Usage = BTreeMap<QuotaId, i64>;

/// See [`Fs::set_quota_mode`](crate::fs::Fs::set_quota_mode).
pub(crate) async fn set_mode(volume: &Volume, mode: QuotaMode, recounts: bool) -> Result<(), FsError> {
    volume.check_writable()?;
    let _counting = volume.glocks.lock(COUNT, Mode::Exclusive).await?;
    let old = volume.quotas.setting();
    let is_known = old.is_some_and(|old| old.mode.accounts() && old.is_counted()) && !recounts;
    let new = QuotaSetting { mode, counted_until: QuotaSetting::ALL_COUNTED };
    if mode.accounts() && !is_known {
        count(volume, mode).await?;
    } else if old != Some(new) {
        store(volume, new).await?;
    }
    volume.journal.sync().await
}

/// Counts again if a count is incomplete and no node is working on it. It does not continue that count, because a
/// repair or another implementation may have changed the usage since.
pub(crate) async fn finish_abandoned(volume: &Volume) -> Result<(), FsError> {
    volume.check_writable()?;
    let counting = with_lock_timeout(&volume.env, COUNT_WAIT, volume.glocks.lock(COUNT, Mode::Exclusive)).await?;
    match volume.quotas.setting().filter(|setting| counting.is_some() && !setting.is_counted()) {
        Some(setting) => count(volume, setting.mode).await,
        None => Ok(()),
    }
}

async fn store(volume: &Volume, new: QuotaSetting) -> Result<(), FsError> {
    freeze::while_stopped(volume, || async { setting::store(volume, new, &Usage::new()).await }).await
}

async fn count(volume: &Volume, mode: QuotaMode) -> Result<(), FsError> {
    tracing::info!("counting the usage of users and groups");
    let mut setting = QuotaSetting { mode, counted_until: BlockAddr(0) };
    let steps = InterruptibleSteps::begin();
    store(volume, setting).await?;
    steps.done();
    // The timeout lets a peer's freeze proceed, which needs `settling` on this node.
    while with_lock_timeout(&volume.env, clean::LOCK_TIMEOUT, merge_leftovers(volume)).await?.is_none() {
        unless_interrupted(volume.env.sleep(STEP_TIME)).await?;
    }
    while !setting.is_counted() {
        steps.done();
        drop(volume.gate.pass().await?);
        let began = volume.env.monotonic();
        match freeze::while_stopped(volume, || step(volume, setting)).await {
            Ok(next) => setting = next,
            // The next round waits for the thaw.
            Err(FsError::Frozen) => {}
            Err(error) => return Err(error),
        }
        steps.done();
        let pause = volume.env.monotonic().saturating_sub(began);
        if !setting.is_counted() && !pause.is_zero() {
            unless_interrupted(volume.env.sleep(pause)).await?;
        }
    }
    let _permit = volume.gate.pass().await?;
    quota::sync(volume).await?;
    tracing::info!("the usage of users and groups is counted");
    Ok(())
}

/// Takes over the pending changes of the nodes that are gone, so that the first step clears them with the rest.
async fn merge_leftovers(volume: &Volume) -> Result<(), FsError> {
    let _permit = volume.gate.pass().await?;
    let _settling = unless_interrupted(volume.settling.lock()).await?;
    if volume.glocks.is_shared() {
        return counts::clean_up_after_peers(volume).await;
    }
    for (jid, file) in jindex::node_files(volume, "quota_change").await? {
        if jid != volume.journal.jid() {
            leftover::merge(volume, file, &mut false).await?;
        }
    }
    Ok(())
}

/// Counts the next inodes, and returns the new setting.
async fn step(volume: &Volume, old: QuotaSetting) -> Result<QuotaSetting, FsError> {
    if old.counted_until.0 == 0 {
        setting::clear_usage(volume).await?;
    }
    let mut usage = Usage::new();
    let new = QuotaSetting { counted_until: scan(volume, old.counted_until, &mut usage).await?, ..old };
    setting::store(volume, new, &usage).await?;
    Ok(new)
}

/// Adds the inodes from the block `from` on to `usage`, and returns the block at which the next step begins.
async fn scan(volume: &Volume, from: BlockAddr, usage: &mut Usage) -> Result<BlockAddr, FsError> {
    groups::refresh(volume).await?;
    let deadline = volume.env.monotonic() + STEP_TIME;
    for number in 0..volume.rgrps.count() {
        let Some(location) = volume.rgrps.location(number) else { break };
        let end = location.block_at(location.data);
        if end <= from {
            continue;
        }
        let group = Name::rgrp(location.addr.0);
        let was_held = !volume.glocks.is_shared() || volume.glocks.has(group, Mode::Exclusive);
        let mut inodes = match volume.rgrps.dinodes(number).await {
            // Each node in turn would repeat the count, and fail here.
            Err(error) if error.is_unreadable() || matches!(error, FsError::Corrupt { .. }) => {
                tracing::warn!(error = %one_line(&error), "the quota usage omits a resource group; run fsck.lunfs");
                Vec::new()
            }
            inodes => inodes?,
        };
        if !was_held {
            // Otherwise this node would end up holding all resource groups.
            volume.glocks.demote_queue().add(group, Mode::Unlocked);
        }
        inodes.retain(|addr| *addr >= from);
        let runs: Vec<&[BlockAddr]> =
            inodes.chunk_by(|one, next| one.0 / READ_BLOCKS == next.0 / READ_BLOCKS).collect();
        for batch in runs.chunks(CONCURRENT_READS) {
            let reads = join_all(batch.iter().map(|run| read_charges(volume, run)).collect::<Vec<_>>()).await;
            for (run, charges) in batch.iter().zip(reads) {
                for charge in charges? {
                    for id in charge.ids() {
                        let blocks = usage.entry(id).or_default();
                        *blocks = blocks.saturating_add(charge.blocks);
                    }
                }
                let is_over = usage.len() >= STEP_IDS || volume.env.monotonic() >= deadline;
                if let Some(last) = run.last().filter(|_| is_over) {
                    return Ok(BlockAddr(last.0 + 1));
                }
            }
        }
        if volume.env.monotonic() >= deadline {
            return Ok(end);
        }
    }
    Ok(QuotaSetting::ALL_COUNTED)
}

/// Reads neighbouring dinodes in one request. It omits the unreadable and the corrupt ones, which no transaction can
/// change either.
async fn read_charges(volume: &Volume, run: &[BlockAddr]) -> Result<Vec<InodeCharge>, FsError> {
    let (Some(first), Some(last)) = (run.first(), run.last()) else { return Ok(Vec::new()) };
    let count = usize::try_from(last.0 - first.0 + 1).unwrap_or(0);
    let bytes = volume.disk.read_for(None, *first, count, |_| false).await?;
    let blocks = (first.0..).map(BlockAddr).zip(bytes.chunks(volume.block_size().bytes()));
    let is_dinode = |addr, block| run.contains(&addr) && volume.disk.check_meta(addr, block, BlockKind::DINODE).is_ok();
    Ok(blocks.filter(|(addr, block)| is_dinode(*addr, block)).filter_map(|(_, block)| InodeCharge::of(block)).collect())
}
