//! `debug journal`: shows the head of a journal and the log records from its tail to there.

use std::io::Write;
use std::ops::Range;

use block::device::IoBuf;
use fs_core::disk::blocks::Blocks;
use fs_core::error::{CorruptKind, FsError};
use fs_core::format::log::{self, DESCRIPTOR_BYTES, DescriptorKind, LogHeader, RawLogDescriptor, RawLogHeader, flags};
use fs_core::format::meta;
use fs_core::journal::extents::JournalMap;
use fs_core::journal::head;
use fs_core::journal::owner::Owner;
use fs_core::types::addr::BlockAddr;
use fs_core::types::attr::Timestamp;
use inspect::text::date;
use zerocopy::FromBytes;

use super::{Inspector, flag_names};
use crate::output::{Explained, Printer, human_bytes};

/// The maximum number of blocks in one read.
const BLOCKS_AT_ONCE: u32 = 256;

/// Names of the flags of a log header.
const FLAGS: [(u32, &str); 6] = [
    (flags::UNMOUNT, "unmount"),
    (flags::FLUSH_NORMAL, "normal"),
    (flags::FLUSH_SYNC, "sync"),
    (flags::FLUSH_SHUTDOWN, "shutdown"),
    (flags::RECOVERY, "recovery"),
    (flags::USERSPACE, "userspace"),
];

impl<W: Write> Inspector<'_, W> {
    pub(super) async fn journal(&mut self, jid: u64) -> anyhow::Result<()> {
        let (map, extents) = self.volume.journal_map(jid).await?;
        let blocks = &self.volume.blocks;
        self.out.field("journal", jid)?;
        self.out.field("inode", map.inode().get())?;
        let bytes = u64::from(map.blocks()) << blocks.block_size().shift();
        self.out.field("blocks", Explained(map.blocks(), human_bytes(bytes)))?;
        self.out.field("extents", extents)?;

        let head = head::find(blocks.device(), &map).await?.header;
        self.out.field("state", if head.is_clean() { "clean" } else { "dirty" })?;
        self.out.section("head")?;
        self.out.field("position", head.blkno)?;
        let addr = map.addr(head.blkno).unwrap_or_default();
        self.out.field("block", addr.0)?;
        header_fields(self.out, &blocks.raw(addr).await?)?;
        self.out.end()?;
        let length = if head.tail < map.blocks() { map.distance(head.tail, head.blkno) } else { 0 };
        self.out.field("blocks_from_tail", length)?;

        // Recovery replays nothing from a clean journal, so its log records are obsolete.
        if head.is_clean() && !self.verbose {
            return Ok(());
        }
        let columns = [("position", 9), ("block", 12), ("what", 12), ("blocks", 7), ("target", 12), ("detail", 0)];
        self.out.table("log", &columns)?;
        let mut walk = Walk { view: self, map: &map, tail: head.tail, length, window: 0..0, buffer: IoBuf::zeroed(0) };
        let walked = walk.walk(&head).await?;
        self.out.end()?;
        if let Err(problem) = walked {
            self.volume.blocks.note(problem);
        }
        Ok(())
    }

    /// The ID of the journal that contains the device block `addr`, and the block's position in that journal.
    pub(super) async fn journal_position(&self, addr: BlockAddr) -> Option<(u64, u32)> {
        for jid in self.volume.journal_numbers().await.ok()? {
            // An unreadable journal does not end the search.
            let Ok((map, _)) = self.volume.journal_map(jid).await else { continue };
            if map.contains(addr) {
                let position = (0..map.blocks()).find(|position| map.addr(*position) == Some(addr))?;
                return Some((jid, position));
            }
        }
        None
    }
}

/// A traversal of a log from its tail to its head.
struct Walk<'a, 'b, W: Write> {
    view: &'a mut Inspector<'b, W>,
    map: &'a JournalMap,
    /// The position of the tail, and the distance from there to the head.
    tail: u32,
    length: u32,
    /// The blocks in `buffer`, as distances from the tail.
    window: Range<u32>,
    buffer: IoBuf,
}

impl<W: Write> Walk<'_, '_, W> {
    /// Lists the log. The inner error gives the position at which the chain of headers and descriptors breaks.
    async fn walk(&mut self, head: &LogHeader) -> anyhow::Result<Result<(), FsError>> {
        let map = self.map;
        let broken = |position: u32| {
            let addr = map.addr(position).unwrap_or_else(|| map.inode().addr());
            CorruptKind::JournalChain { jid: map.jid(), position }.at(addr)
        };
        if head.tail >= map.blocks() {
            return Ok(Err(broken(head.blkno)));
        }
        let length = self.length;
        let mut step = 0;
        while step <= length {
            let position = map.advance(head.tail, step);
            let addr = map.addr(position).unwrap_or_default();
            let block = self.block(step).await?;
            if let Some(header) = log::parse_header(&block, position) {
                let detail = format!("sequence {}, {}", header.sequence, flag_names(&FLAGS, header.flags));
                self.view.out.row(&[&position, &addr.0, &"header", &1, &None::<u64>, &detail])?;
                step += 1;
                continue;
            }
            let descriptor =
                log::parse_descriptor(&block).filter(|(_, blocks, _)| (1..=length - step).contains(blocks));
            let Some((kind, blocks, entries)) = descriptor else { return Ok(Err(broken(position))) };
            let detail = format!("{entries} {}", if kind == DescriptorKind::REVOKE { "revokes" } else { "images" });
            self.view.out.row(&[&position, &addr.0, &kind_name(kind), &blocks, &None::<u64>, &detail])?;
            if self.view.verbose {
                self.entries(step, kind, blocks, entries).await?;
            }
            step += blocks;
        }
        Ok(Ok(()))
    }

    /// Lists the block images or revokes of the descriptor that is `step` blocks after the tail.
    async fn entries(&mut self, step: u32, kind: DescriptorKind, blocks: u32, count: u32) -> anyhow::Result<()> {
        let count = count as usize;
        let block = self.block(step).await?;
        if kind == DescriptorKind::REVOKE {
            let mut targets: Vec<u64> = numbers(&block, DESCRIPTOR_BYTES, 8).take(count).collect();
            for further in step + 1..step.saturating_add(blocks) {
                let block = self.block(further).await?;
                targets.extend(numbers(&block, meta::HEADER_BYTES, 8).take(count - targets.len().min(count)));
            }
            for target in targets {
                self.view.out.row(&[&None::<u32>, &None::<u64>, &"revoke", &None::<u32>, &target, &""])?;
            }
            return Ok(());
        }
        let entry_bytes = if kind == DescriptorKind::JDATA { 16 } else { 8 };
        let targets = numbers(&block, DESCRIPTOR_BYTES, entry_bytes).take(count);
        // lunfs stores the owner of each block image after the entries. Other implementations may leave no space for
        // owners.
        let owners = numbers(&block, DESCRIPTOR_BYTES + entry_bytes * count, 8).map(Owner::from_bits);
        let owners = owners.map(Some).chain(std::iter::repeat(None));
        for ((target, owner), image) in targets.zip(owners).zip(step + 1..) {
            let position = self.map.advance(self.tail, image);
            let addr = self.map.addr(position).unwrap_or_default();
            let owner = owner
                .filter(|owner| *owner != Owner::UNKNOWN)
                .map_or_else(String::new, |owner| format!("owner {owner}"));
            self.view.out.row(&[&position, &addr.0, &"image", &1, &target, &owner])?;
        }
        Ok(())
    }

    /// Reads the block that is `step` blocks after the tail.
    async fn block(&mut self, step: u32) -> anyhow::Result<Vec<u8>> {
        if !self.window.contains(&step) {
            let count = BLOCKS_AT_ONCE.min(self.length.saturating_add(1).saturating_sub(step));
            let device = self.view.volume.blocks.device();
            self.buffer = self.map.read(device, self.map.advance(self.tail, step), count).await?;
            self.window = step..step + count;
        }
        let bytes = self.map.block_size().bytes();
        let from = (step - self.window.start) as usize * bytes;
        Ok(self.buffer.get(from..from + bytes).unwrap_or_default().to_vec())
    }
}

/// The big-endian number at the start of each entry of `entry_bytes`, from byte `first` of `block` on.
fn numbers(block: &[u8], first: usize, entry_bytes: usize) -> impl Iterator<Item = u64> + '_ {
    let entries = block.get(first..).unwrap_or_default().chunks_exact(entry_bytes);
    entries.filter_map(|entry| entry.first_chunk().map(|bytes| u64::from_be_bytes(*bytes)))
}

/// Prints the fields of a log header, even of an invalid one.
pub(super) fn header_fields(out: &mut Printer<impl Write>, image: &[u8]) -> std::io::Result<()> {
    let Ok((raw, _)) = RawLogHeader::ref_from_prefix(image) else { return Ok(()) };
    out.field("sequence", raw.sequence.get())?;
    out.field("flags", Explained(format!("{:#x}", raw.flags.get()), flag_names(&FLAGS, raw.flags.get())))?;
    out.field("tail", raw.tail.get())?;
    out.field("own_position", raw.blkno.get())?;
    out.field("valid", log::parse_header(image, raw.blkno.get()).is_some())?;
    out.field("written_by", if log::stamp(image).is_some() { "lunfs" } else { "another implementation" })?;
    out.field("time", date(Timestamp { sec: raw.sec.get(), nsec: raw.nsec.get() }))?;
    out.field("statfs_change", raw.statfs_addr.get())?;
    out.field("local_total", raw.local_total.get())?;
    out.field("local_free", raw.local_free.get())?;
    out.field("local_dinodes", raw.local_dinodes.get())
}

/// Prints the fields of a log descriptor and the block numbers that it lists, without validating them.
pub(super) fn descriptor_fields(out: &mut Printer<impl Write>, image: &[u8]) -> std::io::Result<()> {
    let Ok((raw, _)) = RawLogDescriptor::ref_from_prefix(image) else { return Ok(()) };
    let kind = DescriptorKind(raw.kind.get());
    out.field("descriptor", Explained(kind.0, kind_name(kind).to_owned()))?;
    out.field("length", raw.length.get())?;
    out.field("entries_counted", raw.data1.get())?;
    let entry_bytes = if kind == DescriptorKind::JDATA { 16 } else { 8 };
    out.table("entries", &[("block", 0)])?;
    for number in numbers(image, DESCRIPTOR_BYTES, entry_bytes).take(raw.data1.get() as usize) {
        out.row(&[&number])?;
    }
    out.end()
}

fn kind_name(kind: DescriptorKind) -> &'static str {
    match kind {
        DescriptorKind::METADATA => "metadata",
        DescriptorKind::JDATA => "jdata",
        DescriptorKind::REVOKE => "revokes",
        _ => "unknown",
    }
}
