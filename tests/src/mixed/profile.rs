//! The mix of operations in one phase. A fault often needs some features together and the others absent, so most
//! phases use only a few operations, files and offsets.

use test_kit::Rng;

use super::FILES;
use super::call::Interface;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Operation {
    Write,
    Append,
    Read,
    Store,
    Load,
    Map,
    Copy,
    Truncate,
    Allocate,
    Fsync,
    Advise,
    Stat,
    Close,
    SetAttribute,
    GetAttribute,
    Lock,
    Create,
    Inspect,
    Link,
    Rename,
    Remove,
    HoldOpen,
    Scan,
}

use Operation as O;

/// In the order of their declaration: first those on data files, then those on names.
pub(super) const OPERATIONS: [Operation; 23] = [
    O::Write,
    O::Append,
    O::Read,
    O::Store,
    O::Load,
    O::Map,
    O::Copy,
    O::Truncate,
    O::Allocate,
    O::Fsync,
    O::Advise,
    O::Stat,
    O::Close,
    O::SetAttribute,
    O::GetAttribute,
    O::Lock,
    O::Create,
    O::Inspect,
    O::Link,
    O::Rename,
    O::Remove,
    O::HoldOpen,
    O::Scan,
];
const INTERFACES: [Interface; 6] =
    [Interface::Plain, Interface::Vectored, Interface::Aio, Interface::IoUring, Interface::Sendfile, Interface::Splice];

#[derive(Debug)]
pub(super) struct Profile {
    /// An operation is as likely as it is frequent here.
    pub(super) operations: Vec<Operation>,
    pub(super) interfaces: Vec<Interface>,
    /// Indices into [`FILES`].
    pub(super) files: Vec<usize>,
    /// Ranges begin within this many bytes at the start of the file, or else at its end.
    pub(super) window_bytes: usize,
    pub(super) is_at_end: bool,
    pub(super) len_max: usize,
    pub(super) aligned_percent: u64,
    pub(super) direct_percent: u64,
    pub(super) sync_percent: u64,
    pub(super) metadata_percent: u64,
    /// The workers begin without the descriptors and mappings of earlier phases, which change how a file is cached.
    pub(super) closes_files: bool,
}

/// Each item with a probability of `percent`, and at least one.
fn subset<T: Copy>(rng: &mut Rng, items: &[T], percent: u64) -> Vec<T> {
    let first = *rng.pick(items);
    items.iter().copied().filter(|_| rng.chance(percent)).chain([first]).collect()
}

impl Profile {
    pub(super) fn everything() -> Self {
        Self {
            operations: [&OPERATIONS[..], &[O::Write, O::Write, O::Read, O::Read, O::Read]].concat(),
            interfaces: INTERFACES.to_vec(),
            files: (0..FILES.len()).collect(),
            window_bytes: usize::MAX,
            is_at_end: false,
            len_max: 128 << 10,
            aligned_percent: 50,
            direct_percent: 40,
            sync_percent: 10,
            metadata_percent: 20,
            closes_files: false,
        }
    }

    /// Aligned direct I/O to one file, as hypervisors and databases do it. The nodes enter deferred mode.
    pub(super) fn shared_image() -> Self {
        Self {
            operations: vec![O::Write, O::Write, O::Write, O::Read],
            interfaces: vec![Interface::Plain, Interface::Vectored, Interface::IoUring],
            files: vec![0],
            window_bytes: 64 << 10,
            len_max: 8 << 10,
            aligned_percent: 100,
            direct_percent: 100,
            sync_percent: 0,
            metadata_percent: 5,
            closes_files: true,
            ..Self::everything()
        }
    }

    pub(super) fn draw(rng: &mut Rng) -> Self {
        let all = Self::everything();
        let window_bytes = *rng.pick(&[16 << 10, 256 << 10, usize::MAX, usize::MAX]);
        let len_max = *rng.pick(&[100, 8 << 10, 128 << 10, 3 << 20]);
        match rng.below(8) {
            0 => Self { window_bytes, len_max, ..all },
            1 => Self::shared_image(),
            2 | 3 => {
                let image = Self::shared_image();
                let operations = [image.operations, subset(rng, &OPERATIONS[..O::Create as usize], 10)].concat();
                Self { operations, interfaces: subset(rng, &INTERFACES, 30), window_bytes, len_max, ..image }
            }
            _ => {
                let checks = subset(rng, &[O::Read, O::Read, O::Load, O::Inspect], 50);
                let percent = *rng.pick(&[10, 25, 50]);
                Self {
                    operations: [
                        subset(rng, &OPERATIONS, percent),
                        subset(rng, &OPERATIONS[..O::Fsync as usize], 20),
                        checks,
                    ]
                    .concat(),
                    interfaces: subset(rng, &INTERFACES, 30),
                    files: subset(rng, &all.files, 15),
                    window_bytes,
                    is_at_end: rng.chance(50),
                    len_max,
                    aligned_percent: *rng.pick(&[0, 50, 100]),
                    direct_percent: *rng.pick(&[0, 50, 100]),
                    sync_percent: *rng.pick(&[0, 0, 30]),
                    metadata_percent: *rng.pick(&[0, 5, 50]),
                    closes_files: rng.chance(50),
                }
            }
        }
    }
}
