//! `mkfs.lunfs`, which mkfs(8) calls, and `lunfs mkfs`.

mod gfs2;
mod ordinary;
pub(super) mod target;
mod topology;

use std::io::{self, IsTerminal, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::SystemTime;

use anyhow::Context as _;
use block::device::{BlockDevice, DeviceError, Geometry};
use block::probe::{self, Content};
use block::vhdx::{self, VhdxKind};
use clap::Args;
use fs_core::format::block_size::BlockSize;
use fs_core::types::attr::Timestamp;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use mkfs::error::PlanError;
use mkfs::options::{Identity, Options};
use mkfs::plan::Plan;
use mkfs::{Progress, Report, Stage, signature};
use node::error::{MountError, one_line};
use node::linux::layers::DeviceStack;
use node::linux::refuse_if_used;
use support::units::size;
use uuid::Uuid;

use self::gfs2::Gfs2Options;
use self::target::Target;
use super::{Command, Run};
use crate::output::{Explained, Format, Printer, human_bytes};

/// The entry of this command in `COMMANDS`.
pub(crate) const COMMAND: Command = Command { called: &[NAME], status_usage: 1, ..Command::new::<Mkfs>("mkfs") };

const NAME: &str = "mkfs.lunfs";

/// Create a lunfs volume, destroying all data on the device
///
/// If the first 8 MiB or the last 2 MiB of the device are not all zeroes, the command asks for confirmation on a
/// terminal and otherwise requires -f. On dm-crypt, where unused space looks random, only content with a known
/// signature counts. A mounted volume and the parent of a Hyper-V checkpoint are never overwritten. An image file
/// becomes readable by its owner only, because it holds the cluster key.
///
/// Sizes are in bytes, or have a unit (512M, 1.5G, 2GB: powers of 1024). All options of mkfs.gfs2 are accepted,
/// but SIZE is not a block count.
#[derive(Debug, Args)]
#[command(args_override_self = true)]
pub(crate) struct Mkfs {
    /// Block device, image file or .vhdx file; a missing file is created if SIZE is given
    device: PathBuf,
    /// Volume size, such as 10G or 512M [default: the whole device]
    #[arg(value_parser = size::bytes)]
    size: Option<u64>,
    /// Number of journals, one for each node that mounts the volume concurrently [default: 8, fewer on a small volume]
    #[arg(short, value_name = "N")]
    journals: Option<u32>,
    /// Size of each journal; a number without a unit is MiB [default: 8M to 1G, depending on the volume size]
    #[arg(short = 'J', value_name = "SIZE", value_parser = size::bytes_or_mib)]
    journal_size: Option<u64>,
    /// Block size: 512, 1024, 2048 or 4096
    #[arg(short, value_name = "SIZE", value_parser = block_size, default_value = "4096")]
    block_size: BlockSize,
    /// Resource group size; a number without a unit is MiB [default: 32M to 2G, depending on the volume size]
    #[arg(short, value_name = "SIZE", value_parser = size::bytes_or_mib)]
    rgrp_size: Option<u64>,
    /// Volume label, for mounting with LABEL=
    #[arg(short = 'L', default_value = "", hide_default_value = true)]
    label: String,
    /// Volume UUID [default: random]
    #[arg(short = 'U', value_parser = volume_uuid)]
    uuid: Option<Uuid>,
    /// Do not discard the device's blocks before formatting
    #[arg(short = 'K')]
    keep: bool,
    /// Create a dynamic .vhdx file, which grows on demand and which only one node can mount (-o single) [default: a
    /// fixed-size file, which several nodes can mount]
    #[arg(long)]
    dynamic: bool,
    /// Dry run: print the layout without writing
    #[arg(short = 'n')]
    dry_run: bool,
    /// Print errors only
    #[arg(short)]
    quiet: bool,
    /// Print layout details
    #[arg(short, conflicts_with = "quiet")]
    verbose: bool,
    /// Overwrite existing data without confirmation
    #[arg(short, long, visible_short_alias = 'O')]
    force: bool,
    #[command(flatten)]
    format: Format,
    #[command(flatten)]
    gfs2: Gfs2Options,
}

fn block_size(text: &str) -> Result<BlockSize, String> {
    let bytes = u32::try_from(size::bytes(text)?).ok().and_then(BlockSize::new);
    bytes.ok_or_else(|| "the block size must be 512, 1024, 2048 or 4096".to_owned())
}

pub(super) fn volume_uuid(text: &str) -> Result<Uuid, String> {
    match Uuid::try_parse(text) {
        Ok(uuid) if !uuid.is_nil() => Ok(uuid),
        _ => {
            Err("expected a non-zero UUID such as 123e4567-e89b-42d3-a456-426614174000; uuidgen generates one"
                .to_owned())
        }
    }
}

fn warn(text: &str) {
    eprintln!("{NAME}: warning: {text}");
}

/// Describes everything that formatting would destroy.
pub(super) async fn existing_data(
    path: &Path,
    device: &dyn BlockDevice,
    content: &Content,
) -> Result<Vec<String>, DeviceError> {
    let mut found: Vec<String> = signature::find(device).await?.into_iter().map(str::to_owned).collect();
    // blkid would only repeat the built-in table's result under another name.
    if found.is_empty() || matches!(content, Content::Image(_)) {
        found.extend(content.description().map(str::to_owned));
    }
    if vhdx::is_vhdx(path) && !target::is_named_vhdx(path) {
        found.push("a VHDX image".to_owned());
    }
    if found.is_empty() {
        found.extend(ordinary::content(path).map(str::to_owned));
    }
    // dm-crypt decrypts space that was never written to random bytes.
    let is_encrypted = || DeviceStack::of(path).is_some_and(|stack| stack.is_encrypted());
    if found.is_empty() && !is_encrypted() && !probe::is_blank(device).await? {
        found.push("data of an unknown kind".to_owned());
    }
    Ok(found)
}

fn can_ask() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// Asks for confirmation, or requires `-f`, if any data was `found`.
pub(super) fn may_overwrite(device: &Path, force: bool, found: &[String]) -> anyhow::Result<()> {
    if found.is_empty() || force {
        return Ok(());
    }
    let what = format!("{}: contains {}", device.display(), found.join(", "));
    if !can_ask() {
        anyhow::bail!("{what}; to overwrite it, add -f");
    }
    eprint!("{what}. Overwrite it? (y, N) ");
    io::stderr().flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => anyhow::bail!("cancelled; nothing was written"),
    }
}

impl Run for Mkfs {
    fn run(self) -> anyhow::Result<ExitCode> {
        let mut out = Printer::new(self.format);
        let result = self.make(&mut out).map(|()| ExitCode::SUCCESS);
        if self.quiet && !self.format.json { result } else { out.complete(result) }
    }
}

impl Mkfs {
    fn make(&self, out: &mut Printer) -> anyhow::Result<()> {
        if !self.quiet {
            for warning in self.gfs2.warnings() {
                warn(warning);
            }
        }
        anyhow::ensure!(
            !self.dynamic || target::is_named_vhdx(&self.device),
            "{}: --dynamic applies only to .vhdx files; omit it, or use a name that ends in .vhdx",
            self.device.display()
        );
        if self.dry_run {
            return self.only_plan(out);
        }
        // The plan is checked first, so that no image file is created for a volume that does not fit.
        let plan_first = target::expected_geometry(&self.device, self.size)?.map(|geometry| self.plan(&geometry));
        plan_first.transpose()?;
        let target =
            Target::open(&self.device, self.size, if self.dynamic { VhdxKind::Dynamic } else { VhdxKind::Fixed })?;
        let done = self.format_target(&target, out);
        if done.is_err() {
            target.remove_if_new();
        }
        done
    }

    fn format_target(&self, target: &Target, out: &mut Printer) -> anyhow::Result<()> {
        let device = target.device();
        let name = self.device.display();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let runtime = runtime.context("cannot start the async runtime")?;
        let probe_failed = || format!("{name}: cannot check the device for existing data");
        let content = runtime.block_on(probe::content(&self.device, &**device)).with_context(probe_failed)?;
        let plan = match (self.plan(&device.geometry()), &content) {
            // The size of such a file says nothing about the size of its virtual disk.
            (Err(_), Content::Image(image)) if !self.force => anyhow::bail!(
                "{name}: contains {image}; lunfs can format only block devices, raw image files and .vhdx files"
            ),
            (plan, _) => self.align(plan?),
        };
        let found = runtime.block_on(existing_data(&self.device, &**device, &content)).with_context(probe_failed)?;
        may_overwrite(&self.device, self.force, &found)?;
        // Even -f does not override this, because the nodes that have the volume mounted would keep writing.
        match runtime.block_on(refuse_if_used(Arc::clone(device))) {
            Err(MountError::InUseElsewhere { nodes }) => {
                anyhow::bail!("{}: the volume is mounted on {nodes}; unmount it there first", self.device.display())
            }
            Err(error) if self.force => warn(&format!("{}: {}", self.device.display(), one_line(&error))),
            answer => answer?,
        }
        block::private::restrict_image(&self.device)?;
        let allocated = runtime.block_on(device.allocate_fixed());
        allocated.with_context(|| format!("{}: cannot allocate the blocks of the image", self.device.display()))?;
        let identity = Identity::new(self.uuid, now());
        let bar = self.bar();
        let progress = |progress| show(&bar, progress);
        let report = runtime.block_on(mkfs::format(&**device, &plan, &identity, !self.keep, &progress));
        bar.finish_and_clear();
        let report = report?;
        let has_area = runtime.block_on(mkfs::make_shareable(Arc::clone(device), &plan, &identity))?;
        if has_area && device.grows() && !self.dynamic && !self.quiet {
            warn(&dynamic_vhdx_warning(&self.device));
        }
        let is_shareable = has_area && !device.grows();
        self.print(out, &plan, &device.geometry(), Some((&identity, &report, is_shareable)))
    }

    fn only_plan(&self, out: &mut Printer) -> anyhow::Result<()> {
        let geometry = match target::expected_geometry(&self.device, self.size)? {
            Some(geometry) => geometry,
            None => block::open(&self.device, block::OpenOptions { read_only: true, ..Default::default() })?.geometry(),
        };
        let plan = self.align(self.plan(&geometry)?);
        self.print(out, &plan, &geometry, None)
    }

    fn plan(&self, geometry: &Geometry) -> anyhow::Result<Plan> {
        let size_bytes = match self.size {
            Some(size) if size > geometry.size_bytes => anyhow::bail!(
                "{}: SIZE is {size} bytes, but the device has {}; reduce SIZE, or omit it to use the whole device",
                self.device.display(),
                geometry.size_bytes
            ),
            Some(size) => size,
            None => geometry.size_bytes,
        };
        let name = self.device.display();
        Plan::new(size_bytes, geometry, &self.options()).map_err(|error| match error {
            PlanError::TooSmall { .. } if self.size.is_some() => {
                anyhow::anyhow!("{name}: {error}; SIZE without a unit (K, M, G, T) is in bytes, not in blocks")
            }
            _ => anyhow::anyhow!("{name}: {error}"),
        })
    }

    fn options(&self) -> Options {
        Options {
            block_size: self.block_size,
            journals: self.journals,
            journal_bytes: self.journal_size,
            rgrp_bytes: self.rgrp_size,
            label: self.label.clone(),
        }
    }

    /// Aligns the resource groups to the stripes, if there are any.
    fn align(&self, plan: Plan) -> Plan {
        let warning = match self.gfs2.stripe(&self.device) {
            Ok(None) => return plan,
            Ok(Some(stripe)) => match plan.aligned(stripe, &self.options()) {
                Some(aligned) => return aligned,
                None => "resource groups are not aligned: the volume is too small for its stripe width".to_owned(),
            },
            Err(warning) => warning,
        };
        if !self.quiet {
            warn(&warning);
        }
        plan
    }

    fn bar(&self) -> ProgressBar {
        let bar = ProgressBar::new(0);
        let is_shown = !self.quiet && !self.format.json && io::stderr().is_terminal();
        bar.set_draw_target(if is_shown { ProgressDrawTarget::stderr() } else { ProgressDrawTarget::hidden() });
        if let Ok(style) = ProgressStyle::with_template("{msg:10} {wide_bar} {binary_bytes}/{binary_total_bytes} {eta}")
        {
            bar.set_style(style);
        }
        bar
    }

    fn print(
        &self,
        out: &mut Printer,
        plan: &Plan,
        geometry: &Geometry,
        done: Option<(&Identity, &Report, bool)>,
    ) -> anyhow::Result<()> {
        self.warn_about(plan, geometry);
        if self.quiet && !self.format.json {
            return Ok(());
        }
        let details = self.verbose || self.gfs2.debug || self.format.json;
        let amount = |bytes: u64| Explained(bytes, human_bytes(bytes));
        let block = plan.block_size.bytes_u64();
        let rgrp_blocks = plan.rgrps.place(plan.rgrps.count() - 1).map_or(0, |place| place.end().0 - place.addr.0);
        out.field("device", self.device.display().to_string())?;
        out.field("size_bytes", amount(plan.size_bytes))?;
        out.field("block_size", block)?;
        out.field("journals", plan.journals)?;
        out.field("journal_bytes", amount(plan.journal_bytes()))?;
        out.field("resource_groups", plan.rgrps.count())?;
        if details {
            out.field("rgrp_bytes", amount(rgrp_blocks * block))?;
            out.field("first_rgrp_block", plan.first_rgrp().0)?;
            out.field("root_block", plan.shared.root.ino.get())?;
            out.field("master_block", plan.shared.master.ino.get())?;
            out.field("cluster_area", plan.area.is_some())?;
        }
        out.field("free_bytes", amount(plan.free_blocks() * block))?;
        out.field_if("label", Some(self.label.clone()).filter(|label| details || !label.is_empty()))?;
        match done {
            Some((identity, report, is_shareable)) => {
                out.field("uuid", identity.uuid.to_string())?;
                if details {
                    out.field("written_bytes", amount(report.written_bytes))?;
                    out.field("discarded", report.discarded)?;
                }
                out.field("mount_with", mount_line(&self.device, is_shareable))?;
            }
            None => {
                out.field_if("uuid", self.uuid.map(|uuid| uuid.to_string()))?;
                out.field("to_write_bytes", amount(plan.written_bytes()))?;
                out.field("dry_run", true)?;
            }
        }
        Ok(())
    }

    fn warn_about(&self, plan: &Plan, geometry: &Geometry) {
        if self.quiet {
            return;
        }
        let block = plan.block_size.bytes_u32();
        let sector = geometry.physical_sector_bytes;
        let best = sector.min(BlockSize::MAX.bytes_u32());
        if block < best {
            warn(&format!(
                "block size {block} is smaller than the device's physical sector size of {sector}, which slows writes; use -b {best}"
            ));
        }
        if plan.journals < plan.journals_wanted {
            warn(&format!(
                "creating {} journals instead of {}, because more would use over a quarter of the volume; use -j to override",
                plan.journals, plan.journals_wanted
            ));
        }
        if plan.area.is_none() {
            warn("a volume smaller than 128 MiB has no cluster area and can be mounted by one node only (-o single)");
        }
    }
}

fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Timestamp { sec: i64::try_from(since.as_secs()).unwrap_or(0), nsec: since.subsec_nanos() }
}

fn show(bar: &ProgressBar, progress: Progress) {
    bar.set_message(match progress.stage {
        Stage::Discard => "discarding",
        Stage::Write => "writing",
        Stage::Flush => "flushing",
    });
    if progress.total_bytes > 0 {
        bar.set_length(progress.total_bytes);
        bar.set_position(progress.done_bytes.min(progress.total_bytes));
    }
}

/// Explains why a dynamic VHDX cannot be shared, with the command that converts it.
pub(super) fn dynamic_vhdx_warning(image: &Path) -> String {
    format!(
        "{} is a dynamic VHDX, which only one node can mount (-o single); to share the volume, convert the image: \
         qemu-img convert -O vhdx -o subformat=fixed,block_state_zero=off {} {}",
        image.display(),
        shell_word(image),
        shell_word(&image.with_extension("fixed.vhdx"))
    )
}

fn shell_word(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "/._-+:,@=".contains(character);
    if text.chars().all(is_plain) { text } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// The command that mounts the new volume.
fn mount_line(device: &Path, is_shareable: bool) -> String {
    let quoted = shell_word(device);
    let single = if is_shareable { "" } else { "-o single " };
    format!("mount -t lunfs {single}{quoted} /mydata")
}
