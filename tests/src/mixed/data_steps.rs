//! The operations on data files.

use std::ops::Range;
use std::sync::atomic::Ordering;

use libc::{O_APPEND, O_DIRECT, O_DSYNC, O_RDONLY, O_RDWR, O_SYNC, O_WRONLY};
use parking_lot::MutexGuard;

use super::call::{Attribute, Call, Descriptor, Interface};
use super::file::{ATTRIBUTES, Access, Claim, DataFile, Part, SIZE};
use super::worker::{Skipped, Step, Worker};
use super::{FILE_BYTES_MAX, FILES, PAGE};
use crate::need;

pub(super) fn descriptor(file: usize, flags: i32) -> Descriptor {
    Descriptor { path: FILES[file].path.into(), flags }
}

impl Worker {
    fn file(&self, file: usize) -> MutexGuard<'_, DataFile> {
        self.model.files[file].lock()
    }

    /// A range below `limit`.
    fn range(&mut self, file: usize, limit: usize) -> Result<Range<usize>, Skipped> {
        let size = self.file(file).bytes.len().min(limit);
        let window = self.profile.window_bytes.min(limit.min(size + 2 * PAGE));
        let first = if self.profile.is_at_end { limit.min(size + PAGE).saturating_sub(window) } else { 0 };
        let mut start = first + self.rng.index(window);
        let len_max = self.profile.len_max >> self.rng.pick(&[0, 0, 2, 5]);
        let mut len = 1 + self.rng.index(len_max);
        if self.rng.chance(self.profile.aligned_percent) {
            start -= start % PAGE;
            len = len.next_multiple_of(PAGE);
        }
        Some(start..limit.min(start + len)).filter(|range| !range.is_empty()).ok_or(Skipped::Unsuited)
    }

    fn data(&mut self, range: &Range<usize>) -> Vec<u8> {
        self.model.content.draw(&mut self.rng, range.start, range.len(), self.profile.metadata_percent)
    }

    fn interface(&mut self) -> Interface {
        match *self.rng.pick(&self.profile.interfaces) {
            Interface::IoUring if !self.model.has_io_uring => Interface::Plain,
            interface => interface,
        }
    }

    fn direct_flag(&mut self) -> i32 {
        if self.rng.chance(self.profile.direct_percent) { O_DIRECT } else { 0 }
    }

    fn read_mode(&mut self) -> i32 {
        if self.options.is_writable() && self.rng.one_in(3) { O_RDWR } else { O_RDONLY }
    }

    fn write_flags(&mut self) -> i32 {
        let sync = if self.rng.chance(self.profile.sync_percent) { *self.rng.pick(&[O_SYNC, O_DSYNC]) } else { 0 };
        *self.rng.pick(&[O_WRONLY, O_RDWR]) | self.direct_flag() | sync
    }

    /// Documented limit: before Linux 6.12, a direct descriptor cannot be mapped. `coherence=strict` makes all of them
    /// direct, and `strictatime` the read-only ones.
    fn can_map(&self, file: usize, mode: i32) -> bool {
        let is_direct = self.options.has("coherence=strict") || mode == O_RDONLY && self.options.has("strictatime");
        !FILES[file].is_locked && (!is_direct || self.options.has("single") || need::linux() >= (6, 12))
    }

    /// The flag has no effect. It keeps other operations from opening this descriptor.
    fn mapped(&mut self, file: usize) -> Result<Descriptor, Skipped> {
        let mode = self.read_mode();
        let flags = if mode == O_RDONLY && need::linux() < (6, 12) { mode | libc::O_NOCTTY } else { mode };
        if self.can_map(file, mode) { Ok(descriptor(file, flags)) } else { Err(Skipped::Unsuited) }
    }

    /// Makes a call that maps `opened`, which was closed or mapped when the count of events was `events`.
    ///
    /// Documented limit: before Linux 6.12, a read-only descriptor cannot be mapped if it was opened during a freeze.
    fn expect_mapped(&self, call: &Call, opened: &Descriptor, events: u64, expected: &[u8]) -> Step {
        let Ok(found) = self.try_call(call, &[], &[libc::ENODEV])? else {
            let meets_event = !events.is_multiple_of(2) || events != self.model.events.load(Ordering::SeqCst);
            if opened.flags & libc::O_NOCTTY == 0 || !meets_event {
                self.fail(&format!("{call:?} fails with ENODEV"));
            }
            self.call(&Call::Close(opened.clone()), &[])?;
            return Err(Skipped::Unsuited);
        };
        self.compare(call, &found, expected);
        Ok(())
    }

    /// Documented limit: mappings, splices, copies and asynchronous direct reads use the size that the kernel saw last.
    fn refresh_size(&self, file: usize, claim: &Claim, descriptor: &Descriptor) -> Step {
        if self.file(file).is_size_outdated(claim) {
            self.call(&Call::Fstat(descriptor.clone()), &[])?;
            self.file(file).note_refresh(claim);
        }
        Ok(())
    }

    fn release(&self, file: usize, claim: &Claim, is_durable: bool, step: Step) -> Step {
        self.file(file).release(claim, is_durable && step.is_ok());
        step
    }

    /// The claim, and the bytes that a read has to return.
    fn claim_read(&self, file: usize, range: &Range<usize>) -> Result<(Claim, Vec<u8>), Skipped> {
        let mut model = self.file(file);
        let claim = model.claim(self.node, Part::Bytes(range.clone()), Access::Read).ok_or(Skipped::Unsuited)?;
        Ok((claim, model.slice(range).to_vec()))
    }

    fn send_write(&self, file: usize, claim: &Claim, flags: i32, offset: usize, via: Interface, data: &[u8]) -> Step {
        let call = Call::Write { file: descriptor(file, flags), offset, via };
        let is_durable = flags & O_DSYNC != 0 || self.options.has("sync");
        self.release(file, claim, is_durable, self.expect(&call, data, &data.len().to_le_bytes()))
    }

    pub(super) fn write(&mut self, file: usize) -> Step {
        let range = self.range(file, FILES[file].size_max)?;
        let data = self.data(&range);
        let flags = self.write_flags();
        let via = self.interface();
        let claim = self.file(file).write(self.node, range.start, &data, Access::Write).ok_or(Skipped::Unsuited)?;
        self.send_write(file, &claim, flags, range.start, via, &data)
    }

    pub(super) fn append(&mut self, file: usize) -> Step {
        let range = self.range(file, FILES[file].size_max)?;
        let data = self.data(&range);
        let flags = self.write_flags() | O_APPEND;
        let via = Some(self.interface()).filter(|via| matches!(via, Interface::Vectored | Interface::IoUring));
        let mut model = self.file(file);
        let size = model.bytes.len();
        if size + data.len() > FILES[file].size_max {
            drop(model);
            return self.truncate(file);
        }
        let claim = model.write(self.node, size, &data, Access::Write).ok_or(Skipped::Unsuited)?;
        drop(model);
        self.send_write(file, &claim, flags, 0, via.unwrap_or(Interface::Plain), &data)
    }

    pub(super) fn read(&mut self, file: usize) -> Step {
        let range = self.range(file, FILES[file].size_max + PAGE)?;
        let opened = descriptor(file, self.read_mode() | self.direct_flag());
        let via = self.interface();
        let (claim, expected) = self.claim_read(file, &range)?;
        // The daemon makes many descriptors direct that lack `O_DIRECT`.
        let uses_cached_size = !matches!(via, Interface::Plain | Interface::Vectored);
        let refreshed = if uses_cached_size { self.refresh_size(file, &claim, &opened) } else { Ok(()) };
        let call = Call::Read { file: opened, offset: range.start, len: range.len(), via };
        self.release(file, &claim, false, refreshed.and_then(|()| self.expect(&call, &[], &expected)))
    }

    pub(super) fn store(&mut self, file: usize) -> Step {
        let size = self.file(file).bytes.len();
        let range = self.range(file, size)?;
        // Documented limit: the writeback of a zero that is stored into a peer's recent append can fail with EIO.
        let data = Vec::from_iter(self.data(&range).into_iter().map(|byte| byte.max(1)));
        let syncs = self.rng.chance(self.profile.sync_percent);
        let mut model = self.file(file);
        if !self.can_map(file, O_RDWR) || range.end > model.bytes.len() {
            return Err(Skipped::Unsuited);
        }
        let claim = model.write(self.node, range.start, &data, Access::Store).ok_or(Skipped::Unsuited)?;
        drop(model);
        let opened = descriptor(file, O_RDWR);
        let refreshed = self.refresh_size(file, &claim, &opened);
        let call = Call::Store { file: opened, offset: range.start, syncs };
        self.release(file, &claim, syncs, refreshed.and_then(|()| self.expect(&call, &data, &[])))
    }

    pub(super) fn load(&mut self, file: usize) -> Step {
        let size = self.file(file).bytes.len();
        let range = self.range(file, size)?;
        let opened = self.mapped(file)?;
        let (claim, expected) = self.claim_read(file, &range)?;
        let events = self.model.events.load(Ordering::SeqCst);
        let refreshed = self.refresh_size(file, &claim, &opened);
        let call = Call::Load { file: opened.clone(), offset: range.start, len: expected.len() };
        let step = refreshed.and_then(|()| self.expect_mapped(&call, &opened, events, &expected));
        self.release(file, &claim, false, step)
    }

    pub(super) fn map(&mut self, file: usize) -> Step {
        let opened = self.mapped(file)?;
        self.expect_mapped(&Call::Map(opened.clone()), &opened, self.model.events.load(Ordering::SeqCst), &[])?;
        self.expect(&Call::Close(opened), &[], &[])
    }

    pub(super) fn copy(&mut self, file: usize) -> Step {
        let source = *self.rng.pick(&self.profile.files);
        let range = self.range(file, FILES[file].size_max)?;
        let from_offset = self.range(source, FILES[source].size_max)?.start;
        let from = descriptor(source, self.read_mode());
        let to = descriptor(file, *self.rng.pick(&[O_WRONLY, O_RDWR]));
        let (read, data) = self.claim_read(source, &(from_offset..from_offset + range.len()))?;
        let written =
            if data.is_empty() { None } else { self.file(file).write(self.node, range.start, &data, Access::Write) };
        let step = written.ok_or(Skipped::Unsuited).and_then(|written| {
            let refreshed = self.refresh_size(source, &read, &from);
            let call = Call::Copy { from, from_offset, to, offset: range.start, len: data.len() };
            self.release(
                file,
                &written,
                false,
                refreshed.and_then(|()| self.expect(&call, &[], &data.len().to_le_bytes())),
            )
        });
        self.release(source, &read, false, step)
    }

    pub(super) fn truncate(&mut self, file: usize) -> Step {
        let size = match self.rng.below(8) {
            0 => 0,
            1 | 2 => self.rng.index(FILES[file].size_max),
            _ => self.range(file, FILES[file].size_max)?.start,
        };
        let opened =
            if size == 0 { descriptor(file, O_WRONLY | libc::O_TRUNC) } else { descriptor(file, self.write_flags()) };
        let claim = self.file(file).resize(self.node, size).ok_or(Skipped::Unsuited)?;
        let step = if size == 0 {
            self.expect(&Call::Open(opened.clone()), &[], &[])
                .and_then(|()| self.expect(&Call::Close(opened), &[], &[]))
        } else {
            self.expect(&Call::Truncate { file: opened, size }, &[], &[])
        };
        self.release(file, &claim, false, step)
    }

    pub(super) fn allocate(&mut self, file: usize) -> Step {
        use libc::{FALLOC_FL_KEEP_SIZE as KEEP, FALLOC_FL_PUNCH_HOLE as PUNCH, FALLOC_FL_ZERO_RANGE as ZERO};
        let range = self.range(file, FILES[file].size_max)?;
        let mode = *self.rng.pick(&[0, KEEP, KEEP | PUNCH, KEEP | PUNCH, ZERO, KEEP | ZERO]);
        let opened = descriptor(file, self.write_flags());
        let mut model = self.file(file);
        // A claim of the range itself, since the call may have no effect on the content.
        let guard = model.claim(self.node, Part::Bytes(range.clone()), Access::Write).ok_or(Skipped::Unsuited)?;
        let old = model.slice(&range);
        let mut data = vec![0; if mode & KEEP == 0 { range.len() } else { old.len() }];
        if mode & (PUNCH | ZERO) == 0 {
            data[..old.len()].copy_from_slice(old);
        }
        let claim = if mode & KEEP == 0 && range.end > model.bytes.len() {
            model.release(&guard, true);
            model.write(self.node, range.start, &data, Access::Write).ok_or(Skipped::Unsuited)?
        } else {
            let start = range.start.min(model.bytes.len());
            model.bytes[start..][..data.len()].copy_from_slice(&data);
            guard
        };
        drop(model);
        let call = Call::Allocate { file: opened, mode, offset: range.start, len: range.len() };
        self.release(file, &claim, false, self.expect(&call, &[], &[]))
    }

    pub(super) fn fsync(&mut self, file: usize) -> Step {
        let is_data_only = self.rng.chance(50);
        let call = Call::Fsync { file: descriptor(file, self.read_mode() | self.direct_flag()), is_data_only };
        let began = self.file(file).tick();
        self.expect(&call, &[], &[])?;
        self.file(file).note_sync(self.node, began, is_data_only);
        Ok(())
    }

    pub(super) fn advise(&mut self, file: usize) -> Step {
        let range = self.range(file, FILES[file].size_max)?;
        let advice =
            *self.rng.pick(&[libc::POSIX_FADV_WILLNEED, libc::POSIX_FADV_DONTNEED, libc::POSIX_FADV_SEQUENTIAL]);
        let call =
            Call::Advise { file: descriptor(file, self.read_mode()), offset: range.start, len: range.len(), advice };
        self.expect(&call, &[], &[])
    }

    /// Documented limit: stat(2) returns the previous attributes if it races with another thread's refresh.
    fn expect_stat(&self, call: &Call, expected: &[u8]) -> Step {
        if self.call(call, &[])? == expected {
            return Ok(());
        }
        self.model.report.note(&format!("node {} repeats {call:?}", self.node));
        self.expect(call, &[], expected)
    }

    pub(super) fn stat(&mut self, file: usize) -> Step {
        let opened = descriptor(file, self.read_mode());
        let calls = [Call::Fstat(opened.clone()), Call::SeekEnd(opened), Call::Stat(FILES[file].path.into())];
        let call = self.rng.pick(&calls);
        let (claim, _) = self.claim_read(file, &SIZE)?;
        let size = self.file(file).bytes.len();
        self.release(file, &claim, false, self.expect_stat(call, &size.to_le_bytes()))
    }

    pub(super) fn set_attribute(&mut self, file: usize) -> Step {
        let index = self.rng.index(ATTRIBUTES.len());
        let value = match ATTRIBUTES[index] {
            Attribute::Mode => (0o600 | self.rng.below(0o100) as u32).to_le_bytes().to_vec(),
            Attribute::Owner => self.rng.pick(&[0_u32, 1000, 1001]).to_le_bytes().to_vec(),
            Attribute::Extended(_) => {
                let len = *self.rng.pick(&[0, 1, 100, 3000, 20_000]);
                self.data(&(0..len))
            }
        };
        let mut model = self.file(file);
        if value.is_empty() && model.attributes[index].is_empty() {
            return Err(Skipped::Unsuited);
        }
        let claim = model.claim(self.node, Part::Attribute(index), Access::Write).ok_or(Skipped::Unsuited)?;
        model.attributes[index].clone_from(&value);
        drop(model);
        let call = Call::Set(FILES[file].path.into(), ATTRIBUTES[index]);
        self.release(file, &claim, self.options.has("sync"), self.expect(&call, &value, &[]))
    }

    pub(super) fn get_attribute(&mut self, file: usize) -> Step {
        let index = self.rng.index(ATTRIBUTES.len());
        let claim = self.file(file).claim(self.node, Part::Attribute(index), Access::Read).ok_or(Skipped::Unsuited)?;
        let expected = self.file(file).attributes[index].clone();
        let call = Call::Get(FILES[file].path.into(), ATTRIBUTES[index]);
        let step = match ATTRIBUTES[index] {
            Attribute::Extended(_) => self.expect(&call, &[], &expected),
            Attribute::Mode | Attribute::Owner => self.expect_stat(&call, &expected),
        };
        self.release(file, &claim, false, step)
    }

    fn read_whole(file: usize) -> Call {
        Call::Read { file: descriptor(file, O_RDONLY), offset: 0, len: FILE_BYTES_MAX + 1, via: Interface::Plain }
    }

    /// Compares all data files with the model, while no other worker runs.
    pub(super) fn verify_files(&mut self) -> Step {
        for (file, spec) in FILES.iter().enumerate() {
            self.subject = Some(file);
            let bytes = self.file(file).bytes.clone();
            self.expect(&Self::read_whole(file), &[], &bytes)?;
            let values = self.file(file).attributes.clone();
            for (attribute, value) in ATTRIBUTES.into_iter().zip(values) {
                self.expect(&Call::Get(spec.path.into(), attribute), &[], &value)?;
            }
        }
        Ok(())
    }

    /// Checks the data files after a crash of this worker's node, and updates the model to their state.
    pub(super) fn check_files_after_crash(&mut self) -> Step {
        for (file, spec) in FILES.iter().enumerate() {
            self.subject = Some(file);
            // The kernel reports a failed writeback of a mapping once, and the daemon a lost change.
            let sync = Call::Fsync { file: descriptor(file, O_RDONLY), is_data_only: false };
            for _ in 0..2 {
                self.try_call(&sync, &[], &[libc::EIO])?.ok();
            }
            for (index, attribute) in ATTRIBUTES.into_iter().enumerate() {
                let found = self.call(&Call::Get(spec.path.into(), attribute), &[])?;
                if !self.file(file).permits_attribute(self.node, index, &found) {
                    self.fail(&format!("after the crash, {attribute:?} has a wrong value of {} bytes", found.len()));
                }
                self.file(file).attributes[index] = found;
            }
            let found = self.call(&Self::read_whole(file), &[])?;
            let verdict = self.file(file).check_crashed(self.node, &found, self.options.has("data=writeback"));
            if let Err(reason) = verdict {
                self.fail(&format!("after the crash, {reason}"));
            }
            self.file(file).reset_after_crash(self.node, found);
        }
        Ok(())
    }
}
