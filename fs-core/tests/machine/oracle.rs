//! The oracle of the power cut simulation: recovers one disk image and checks the result.
//!
//! The image must mount, each worker's tree must be in a state that its history permits, further operations must work,
//! and the checker must find no error.

use std::sync::Arc;

use fs_core::check;
use fs_core::check::rule::Rule;
use fs_core::fs::Fs;
use posix_model::errno::EOPNOTSUPP;
use posix_model::flags::Flags;
use posix_model::generate::{Generator, Profile};
use posix_model::op::listing;
use posix_model::tree::Tree;
use test_kit::Rng;

use super::checker;
use super::clock::Clock;
use super::disk::{Disk, Image};
use super::history::History;
use super::medium::Medium;
use super::plan::{Options, Plan, Recording, mount, tree_after_refusal};
use super::run::{Runner, outcomes_match};
use super::view::{self, View};
use super::volume;

/// Selects the optional checks of an image.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Oracles {
    /// How many images in a thousand `fsck.gfs2` checks too.
    pub(crate) fsck_permille: u64,
}

/// Recovers and checks the image that a power cut after `cut` events has left. The error describes the violation.
pub(crate) async fn check_image(
    plan: &Plan,
    recording: &Recording,
    cut: usize,
    mut image: Image,
    mut rng: Rng,
    oracles: Oracles,
) -> Result<(), String> {
    // Further power cuts may interrupt the recovery and the unmount after it.
    let mut replays = 0;
    while rng.chance(25) && replays < 3 {
        image = interrupt_recovery(image, plan.options, &mut rng).await?;
        replays += 1;
    }
    let after = |what: &str| format!("{what} (recovery was cut off {replays} times)");
    let disk = Disk::plain(image);
    let fs = mount(&disk, plan.options, 8 << 20, Arc::new(Clock::new(1)))
        .await
        .map_err(|error| after(&format!("mounting fails: {error}")))?;
    let found = recovered_trees(&fs, recording, cut).await.map_err(|reason| after(&reason))?;
    if rng.chance(30) {
        for (root, tree) in recording.roots.iter().zip(found) {
            let runner = Runner::new(Arc::clone(&fs), *root);
            run_more_steps(plan, runner, tree, rng.fork()).await.map_err(|reason| after(&reason))?;
        }
    }
    fs.unmount().await.map_err(|error| after(&format!("unmounting fails: {error}")))?;
    drop(fs);
    // Quota usage must be exact if the mounts had accounting on. Otherwise it is expected to be wrong.
    let counted = plan.options.quota.accounts();
    let check_options = check::Options { quotas: counted, ..check::Options::default() };
    let (report, findings) = checker::findings_with(Arc::new(disk.clone()), check_options).await;
    let mut errors = checker::errors_among(&report, &findings);
    if counted {
        errors.extend(findings.iter().filter(|found| matches!(found.rule, Rule::QuotaUsage { .. })).map(checker::line));
    }
    // The checker only notes orphans, but this mount must have freed all that earlier mounts left.
    errors.extend(findings.iter().filter(|finding| finding.rule == Rule::Orphan).map(checker::line));
    if !errors.is_empty() {
        return Err(after(&format!("the checker finds {errors:#?}")));
    }
    if rng.below(1000) < oracles.fsck_permille
        && let Some(complaint) = volume::fsck(&disk.image())
    {
        return Err(after(&format!("fsck.gfs2 finds\n{complaint}")));
    }
    Ok(())
}

/// Mounts, sometimes unmounts, and returns the image after a power cut at a random point of that.
async fn interrupt_recovery(image: Image, options: Options, rng: &mut Rng) -> Result<Image, String> {
    let disk = Disk::recording_writes(image.clone(), rng.fork());
    let fs = mount(&disk, options, 1 << 20, Arc::new(Clock::new(1)))
        .await
        .map_err(|error| format!("mounting fails: {error}"))?;
    if rng.chance(40) {
        fs.unmount().await.map_err(|error| format!("unmounting after recovery fails: {error}"))?;
    }
    drop(fs);
    let log = disk.take_log();
    let mut medium = Medium::new(&image, &log);
    medium.advance(rng.below(log.events.len() as u64 + 1) as usize);
    let fates = medium.fates(rng);
    Ok(medium.image(&fates))
}

/// A late power cut falls within this many events of the end of a recording.
const LATE_EVENTS: u64 = 40;

/// Cuts the power at a random point of a recording. Returns the image before recovery, and the workers' trees after it.
pub(crate) async fn cut_once(plan: &Plan, recording: &Recording, rng: &mut Rng) -> Result<(Image, Vec<Tree>), String> {
    let mut medium = Medium::new(&recording.base, &recording.log);
    let events = recording.log.events.len() as u64;
    let cut =
        if plan.cuts_late() { events - rng.below(events.min(LATE_EVENTS)) } else { rng.below(events + 1) } as usize;
    medium.advance(cut);
    let fates = medium.fates(rng);
    let image = medium.image(&fates);
    let clock = Arc::new(Clock::new(1));
    let fs = mount(&Disk::plain(image.clone()), plan.options, 8 << 20, clock).await;
    let fs = fs.map_err(|error| format!("mounting fails: {error}"))?;
    let trees = recovered_trees(&fs, recording, cut).await?;
    Ok((image, trees))
}

/// Reads the workers' trees, and checks that each is in a state that a cut at `cut` permits.
async fn recovered_trees(fs: &Fs, recording: &Recording, cut: usize) -> Result<Vec<Tree>, String> {
    let mut found = Vec::new();
    for (number, (history, root)) in recording.histories.iter().zip(&recording.roots).enumerate() {
        let view = view::read_tree(fs, *root).await.map_err(|error| format!("reading the tree: {error}"))?;
        found.push(matching_state(history, &view, cut).map_err(|reason| format!("worker {number}: {reason}"))?);
    }
    Ok(found)
}

/// Finds the latest permitted state that matches `view`. Returns its tree, with the file contents of `view`.
fn matching_state(history: &History, view: &View, cut: usize) -> Result<Tree, String> {
    let possible = history.possible(cut);
    let mut reasons = Vec::new();
    for number in (possible.durable..=possible.begun).rev() {
        let tree = history.state(number).clone().closed();
        match view.compare(&tree, |id, found| history.check_content(&possible, number, id, found)) {
            Ok(inos) => {
                let mut tree = tree;
                for (id, ino) in inos {
                    if tree.inode(id).kind == posix_model::op::Kind::File {
                        tree.set_content(id, view.content(ino).to_vec());
                    }
                }
                return Ok(tree);
            }
            Err(reason) => reasons.push(format!("    state {number}: {reason}")),
        }
    }
    let count = reasons.len();
    reasons.truncate(6);
    Err(format!(
        "none of {count} states fits; {} steps durable, {} begun\n{}",
        possible.durable,
        possible.begun,
        reasons.join("\n")
    ))
}

/// Runs a few more random steps on the recovered volume, and compares the results with the model.
async fn run_more_steps(plan: &Plan, mut runner: Runner, mut tree: Tree, mut rng: Rng) -> Result<(), String> {
    let block_bytes = u64::from(plan.block_bytes);
    let profile = Profile {
        block_bytes,
        file_bytes_max: 20 * block_bytes,
        write_bytes_max: 4 * block_bytes,
        xattr_bytes_max: block_bytes,
        users: true,
        syncs: 5,
        names_max: 40,
        single_blocks: true,
        flags: Flags::ALL,
        favourites: &[],
    };
    let mut generator = Generator::new(profile, rng.fork());
    let mut steps = Vec::new();
    for _ in 0..8 {
        let step = generator.step(&tree);
        steps.push(step.clone());
        let mut next = tree.clone();
        let expected = next.apply(&step);
        let found = runner.run(&step).await.map_err(|error| format!("afterwards, {step}: {error}"))?;
        if outcomes_match(&expected, &found) {
            tree = next;
        } else if let Some(short) = tree_after_refusal(&tree, &step, &expected, &found)
            && (found != Err(EOPNOTSUPP) || plan.is_short())
        {
            tree = short;
        } else {
            let text = listing(&steps);
            return Err(format!("afterwards, {step}: answered {found:?} instead of {expected:?}, by\n{text}"));
        }
    }
    let view = view::read_tree(runner.fs(), runner.root())
        .await
        .map_err(|error| format!("reading the tree again: {error}"))?;
    view.differs(&tree).map_or(Ok(()), |difference| Err(format!("afterwards: {difference}, by\n{}", listing(&steps))))
}
