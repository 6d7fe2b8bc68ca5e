//! Generates random steps that are mostly valid, with existing paths and with sizes near the volume's block size.

use crate::acl::Acl;
use crate::flags::Flags;
use crate::op::{Allocation, GROUPS, Kind, Op, Path, Position, Rename, SLOTS, Step, Target, USERS, XattrMode};
use crate::rng::Rng;
use crate::tree::{Id, Tree};

/// A kind of step that a profile can make more frequent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Favourite {
    /// fallocate: allocates, zeroes or punches a range.
    Allocate,
    /// Sets or clears inode flags.
    SetFlags,
}

/// Parameters of the generated steps.
#[derive(Debug, Clone)]
pub struct Profile {
    /// Block size of the filesystem, in bytes.
    pub block_bytes: u64,
    /// Files do not grow beyond this, in bytes.
    pub file_bytes_max: u64,
    /// Maximum length of one write, in bytes.
    pub write_bytes_max: u64,
    /// Maximum length of an extended attribute's value, in bytes.
    pub xattr_bytes_max: u64,
    /// Unprivileged users also issue steps.
    pub users: bool,
    /// Percentage of steps that are fsync or sync.
    pub syncs: u64,
    /// Approximate limit on the entries of all directories together.
    pub names_max: usize,
    /// Writes, allocations and copies stay within one block, so that they cannot succeed in part on a full volume.
    pub single_blocks: bool,
    /// The flags that steps set and clear.
    pub flags: Flags,
    /// Every fifth step is one of these, if there are any.
    pub favourites: &'static [Favourite],
}

/// A source of steps.
#[derive(Debug, Clone)]
pub struct Generator {
    profile: Profile,
    rng: Rng,
    tag: u64,
    /// The most recently written files.
    written: Vec<Target>,
}

/// Maximum length of `Generator::written`.
const WRITTEN_MAX: usize = 4;

impl Generator {
    /// A generator that follows `profile` and draws from `rng`.
    #[must_use]
    pub fn new(profile: Profile, mut rng: Rng) -> Self {
        let tag = rng.next_u64() >> 16 << 16;
        Self { profile, rng, tag, written: Vec::new() }
    }

    /// The next step for the current state of `tree`.
    pub fn step(&mut self, tree: &Tree) -> Step {
        // Clear restricting flags often; otherwise soon only immutable and append-only files would be left.
        let is_restricted = |(_, id): &(Path, Id)| tree.inode(*id).flags.has(Flags::RESTRICTING);
        if self.rng.chance(12)
            && let Some((path, id)) = tree.names().into_iter().find(is_restricted)
        {
            return Step {
                user: 0,
                op: Op::SetFlags { path, flags: tree.inode(id).flags.without(Flags::RESTRICTING) },
            };
        }
        let user = if self.profile.users && self.rng.chance(60) { self.rng.below(USERS.len() as u64) } else { 0 };
        Step { user: user as usize, op: self.op(tree) }
    }

    /// Generates `count` steps and applies each to `tree`.
    pub fn steps(&mut self, tree: &mut Tree, count: usize) -> Vec<Step> {
        let mut steps = Vec::with_capacity(count);
        for _ in 0..count {
            let step = self.step(tree);
            let _ = tree.apply(&step);
            steps.push(step);
        }
        steps
    }

    fn op(&mut self, tree: &Tree) -> Op {
        let names = tree.names();
        if self.rng.chance(self.profile.syncs) {
            return match self.rng.below(10) {
                0 => Op::Sync,
                1..3 => Op::Fsync { target: Target::Named(self.directory(tree, &names)) },
                3..7 if !self.written.is_empty() => Op::Fsync { target: self.rng.pick(&self.written).clone() },
                _ => Op::Fsync { target: self.file(tree, &names) },
            };
        }
        if !self.profile.favourites.is_empty() && self.rng.chance(20) {
            return match self.rng.pick(self.profile.favourites) {
                Favourite::Allocate => self.allocate(tree, &names),
                Favourite::SetFlags => self.flags(tree, &names),
            };
        }
        // Most steps fail with ENOENT in an empty tree, so fill it first.
        let sparse = names.len() < self.profile.names_max / 3 && self.rng.chance(40);
        let crowded = names.len() >= self.profile.names_max;
        let (from, to) = if sparse { (96, 112) } else { (0, if crowded { 96 } else { 112 }) };
        match from + self.rng.below(to - from) {
            0..26 => self.write(tree, &names),
            26..33 => {
                let target = self.file(tree, &names);
                let size = self.size_of(tree, &target);
                let size = match self.rng.below(4) {
                    0 => 0,
                    1 => (size + self.rng.below(5 * self.profile.block_bytes)).min(self.profile.file_bytes_max),
                    _ => self.rng.below(size + 1),
                };
                Op::Truncate { target, size }
            }
            33..43 => Op::Unlink { path: self.any(tree, &names, |kind| kind != Kind::Directory) },
            43..47 => Op::Rmdir { path: self.any(tree, &names, |kind| kind == Kind::Directory) },
            47..57 => self.rename(tree, &names),
            57..66 => self.attributes(tree, &names),
            66..70 => Op::Open { path: self.any(tree, &names, |kind| kind == Kind::File), slot: self.slot() },
            70..72 => Op::Close { slot: self.slot() },
            72..76 => self.query(tree, &names),
            76..81 => self.xattr(tree, &names),
            81..84 => Op::Link {
                from: self.any(tree, &names, |kind| kind != Kind::Directory),
                to: self.new_name(tree, &names),
            },
            84..90 => self.allocate(tree, &names),
            90..93 => self.copy(tree, &names),
            93..96 => self.flags(tree, &names),
            96..104 => {
                let path = self.new_name(tree, &names);
                Op::Create { path, kind: Kind::File, mode: self.mode() & 0o777, rdev: (0, 0) }
            }
            104..108 => Op::Mkdir { path: self.new_name(tree, &names), mode: self.mode() & 0o1777 },
            108..110 => {
                let text = "x".repeat(1 + self.rng.below(180) as usize);
                Op::Symlink { path: self.new_name(tree, &names), text }
            }
            _ => {
                let kind = *self.rng.pick(&[Kind::Fifo, Kind::Socket, Kind::Char, Kind::Block]);
                let rdev = (self.rng.below(4000) as u32, self.rng.below(1 << 20) as u32);
                Op::Create { path: self.new_name(tree, &names), kind, mode: self.mode() & 0o777, rdev }
            }
        }
    }

    fn slot(&mut self) -> usize {
        self.rng.below(SLOTS as u64) as usize
    }

    fn mode(&mut self) -> u32 {
        *self
            .rng
            .pick(&[0o644, 0o600, 0o755, 0o700, 0o666, 0o777, 0o640, 0o660, 0o4755, 0o2755, 0o2775, 0o1777, 0o444, 0])
    }

    fn name(&mut self) -> String {
        match self.rng.below(24) {
            0 => format!("a long name {:0>170}", self.rng.below(8)),
            number if number < 12 => format!("n{}", self.rng.below(12)),
            _ => format!("m{}", self.rng.below(120)),
        }
    }

    /// A path in a random directory that usually does not exist yet.
    fn new_name(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Path {
        let mut path = self.directory(tree, names);
        if path.0.len() > 3 {
            path.0.truncate(1);
        }
        path.0.push(self.name());
        path
    }

    fn directory(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Path {
        if self.rng.chance(40) {
            return Path::default();
        }
        self.any(tree, names, |kind| kind == Kind::Directory)
    }

    /// A path of a kind that `fits` accepts; occasionally one of any kind, or one that does not exist.
    fn any(&mut self, tree: &Tree, names: &[(Path, Id)], fits: impl Fn(Kind) -> bool) -> Path {
        if self.rng.chance(3) {
            return Path(vec![self.name(), self.name()]);
        }
        let strict = self.rng.chance(95);
        let found: Vec<&Path> =
            names.iter().filter(|(_, id)| !strict || fits(tree.inode(*id).kind)).map(|(path, _)| path).collect();
        if found.is_empty() { Path(vec![self.name()]) } else { (*self.rng.pick(&found)).clone() }
    }

    fn file(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Target {
        let open: Vec<usize> = (0..SLOTS).filter(|slot| tree.slot(*slot).is_some()).collect();
        if !open.is_empty() && self.rng.chance(25) {
            return Target::Open(*self.rng.pick(&open));
        }
        Target::Named(self.any(tree, names, |kind| kind == Kind::File))
    }

    fn size_of(&self, tree: &Tree, target: &Target) -> u64 {
        tree.find(target).map_or(0, |id| tree.inode(id).content.len() as u64)
    }

    fn write(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Op {
        let target = self.file(tree, names);
        let (size, block) = (self.size_of(tree, &target), self.profile.block_bytes);
        let limit = self.profile.file_bytes_max;
        let mut at = match self.rng.below(5) {
            0 => None,
            1 => Some(size),
            2 => Some(self.rng.below(size + 1)),
            3 => Some(self.rng.below(size + 1) / block * block),
            _ => Some(self.rng.below(limit)),
        };
        let start = at.unwrap_or(size);
        let most = *self.rng.pick(&[20, block, 3 * block, self.profile.write_bytes_max]);
        let mut len = 1 + self.rng.below(most.min(self.profile.write_bytes_max));
        if self.rng.chance(30) {
            len = len.next_multiple_of(block);
        }
        if self.profile.single_blocks {
            len = 1 + len % (block - start % block);
            at = Some(start);
        }
        if start + len > limit {
            (at, len) = (Some(0), len.min(limit));
            if self.profile.single_blocks {
                len = len.min(block);
            }
        }
        self.tag += 1;
        self.remember(&target);
        Op::Write { target, at, len: len as usize, tag: self.tag, sync: self.rng.chance(4) }
    }

    fn remember(&mut self, target: &Target) {
        self.written.push(target.clone());
        if self.written.len() > WRITTEN_MAX {
            self.written.remove(0);
        }
    }

    /// A random offset in a file of `size` bytes, often at a block boundary.
    fn offset_in(&mut self, size: u64) -> u64 {
        let at = self.rng.below(size + 1);
        if self.rng.chance(50) { at / self.profile.block_bytes * self.profile.block_bytes } else { at }
    }

    /// A random length for a range that starts at `at`.
    fn length_from(&mut self, at: u64) -> u64 {
        let (block, limit) = (self.profile.block_bytes, self.profile.file_bytes_max);
        let most = *self.rng.pick(&[20, 3 * block, self.profile.write_bytes_max, limit]);
        let mut len = 1 + self.rng.below(most);
        if self.rng.chance(50) {
            len = len.next_multiple_of(block);
        }
        if self.profile.single_blocks {
            len = 1 + len % (block - at % block);
        }
        len.min(limit.saturating_sub(at))
    }

    fn allocate(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Op {
        let target = self.file(tree, names);
        let how = if self.rng.chance(30) { Allocation::Hole } else { *self.rng.pick(&Allocation::ALL) };
        let size = self.size_of(tree, &target);
        // The range starts inside the file, or anywhere up to the maximum size.
        let range = if self.rng.chance(30) { self.profile.file_bytes_max - 1 } else { size };
        let at = self.offset_in(range.min(self.profile.file_bytes_max - 1));
        let len = if self.rng.chance(2) { 0 } else { self.length_from(at) };
        self.remember(&target);
        Op::Allocate { target, how, at, len }
    }

    fn copy(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Op {
        let source = self.file(tree, names);
        let target = if self.rng.chance(25) { source.clone() } else { self.file(tree, names) };
        let sizes = [&source, &target].map(|file| self.size_of(tree, file));
        let at = self.offset_in(sizes[0]);
        let to_at = self.offset_in(sizes[1].min(self.profile.file_bytes_max - 1));
        let len = if self.rng.chance(2) { 0 } else { self.length_from(to_at) };
        self.remember(&target);
        Op::Copy { from: Position { target: source, at }, to: Position { target, at: to_at }, len }
    }

    fn flags(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Op {
        // Sometimes toggle the journaled flag of the root, which its new entries inherit.
        let (on_root, root) = (self.rng.chance(12), Path::default());
        let path =
            if on_root { root } else { self.any(tree, names, |kind| matches!(kind, Kind::File | Kind::Directory)) };
        let id = tree.find(&Target::Named(path.clone())).ok();
        let (kind, before) =
            id.map_or((Kind::File, Flags::default()), |id| (tree.inode(id).kind, tree.inode(id).flags));
        let known: Vec<Flags> = Flags::each().filter(|flag| self.profile.flags.has(*flag)).collect();
        let mut flag = *self.rng.pick(&known);
        // A file rarely gets the flag that only directories may have.
        if on_root || self.rng.chance(40) || (kind == Kind::File && flag == Flags::TOP_DIR && self.rng.chance(80)) {
            flag = Flags::JOURNALED.and(self.profile.flags);
        }
        Op::SetFlags { path, flags: before.changed(flag) }
    }

    fn rename(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Op {
        let mode = match self.rng.below(10) {
            0 => Rename::NoReplace,
            1..3 => Rename::Exchange,
            _ => Rename::Replace,
        };
        let directory = self.rng.chance(25);
        let fits = move |kind: Kind| directory == (kind == Kind::Directory);
        let from = self.any(tree, names, fits);
        let to = if mode == Rename::Exchange || self.rng.chance(45) {
            self.any(tree, names, fits)
        } else {
            self.new_name(tree, names)
        };
        Op::Rename { from, to, mode }
    }

    fn attributes(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Op {
        let path = if self.rng.chance(5) { Path::default() } else { self.any(tree, names, |_| true) };
        match self.rng.below(10) {
            0..4 => Op::Chmod { path, mode: self.mode() },
            4..6 => {
                let uid = USERS[self.rng.below(USERS.len() as u64) as usize].uid;
                let gid = *self.rng.pick(&GROUPS);
                let (uid, gid) =
                    *self.rng.pick(&[(Some(uid), None), (None, Some(gid)), (None, Some(gid)), (Some(uid), Some(gid))]);
                Op::Chown { path, uid, gid }
            }
            6..8 => Op::Utimes { path, mtime: 1_000_000 + self.rng.below(1_000_000_000) as i64 },
            _ => {
                let default = self.rng.chance(30);
                let acl = self.rng.chance(75).then(|| self.acl());
                Op::SetAcl { path, default, acl }
            }
        }
    }

    fn acl(&mut self) -> Acl {
        let user = (USERS[1 + self.rng.below(3) as usize].uid, self.rng.below(8) as u32);
        let named = (*self.rng.pick(&[2000, 2001]), self.rng.below(8) as u32);
        let (user, named) = *self.rng.pick(&[(Some(user), None), (None, Some(named)), (Some(user), Some(named))]);
        let any = |rng: &mut Rng| rng.below(8) as u32;
        Acl {
            owner: self.rng.below(8) as u32,
            user,
            group: any(&mut self.rng),
            named,
            mask: any(&mut self.rng),
            other: any(&mut self.rng),
        }
    }

    fn xattr(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Op {
        let path = self.any(tree, names, |kind| matches!(kind, Kind::File | Kind::Directory));
        let name = format!("{}{}", self.rng.below(6), "n".repeat(*self.rng.pick(&[1, 20, 90])));
        if self.rng.chance(25) {
            let id = tree.find(&Target::Named(path.clone())).ok();
            let existing: Vec<&String> = id.into_iter().flat_map(|id| tree.inode(id).xattrs.keys()).collect();
            let name =
                if existing.is_empty() || self.rng.chance(10) { name } else { (*self.rng.pick(&existing)).clone() };
            return Op::RemoveXattr { path, name };
        }
        let most = *self.rng.pick(&[1, 40, self.profile.block_bytes, self.profile.xattr_bytes_max]);
        let len = self.rng.below(most.min(self.profile.xattr_bytes_max)) as usize;
        let mode = *self.rng.pick(&[XattrMode::Any, XattrMode::Any, XattrMode::Create, XattrMode::Replace]);
        self.tag += 1;
        Op::SetXattr { path, name, len, tag: self.tag, mode }
    }

    fn query(&mut self, tree: &Tree, names: &[(Path, Id)]) -> Op {
        match self.rng.below(5) {
            0 => Op::Stat { path: self.any(tree, names, |_| true) },
            1 => Op::Readlink { path: self.any(tree, names, |kind| kind == Kind::Symlink) },
            2 => Op::List { path: self.directory(tree, names) },
            _ => {
                let target = self.file(tree, names);
                let size = self.size_of(tree, &target);
                Op::Read { target, at: self.rng.below(size + 1), len: self.rng.below(size + 100) as usize }
            }
        }
    }
}
