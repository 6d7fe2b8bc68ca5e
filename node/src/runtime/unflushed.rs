//! Keeps the writes that the device has acknowledged but no flush has covered yet, so that `retry.rs` can *restore*
//! them after a device error: compare them with the device, and write them again.
//!
//! Invariant: the pieces do not overlap, and each has the newest content of its range.

use std::collections::BTreeMap;
use std::ops::Range;

use block::device::IoBuf;

/// Zeroes take no memory, but time to restore. Their length is divided by this before it counts towards the limit of
/// unflushed data.
const ZEROES_DISCOUNT: u64 = 16;

#[derive(Debug, Default)]
pub(super) struct UnflushedWrites {
    /// By start, in bytes.
    pieces: BTreeMap<u64, WritePiece>,
    /// The cost of all writes so far, in bytes. It also orders them.
    written: u64,
    /// The value of `written` up to which flushes have succeeded.
    flushed: u64,
}

/// A part of one write that no later write has overwritten.
#[derive(Debug, Clone)]
pub(super) struct WritePiece {
    pub(super) range: Range<u64>,
    /// The start and the data of the whole write; `None` for zeroes.
    source: Option<(u64, IoBuf)>,
    /// A failed write may have changed the range since. A restore writes the piece without comparing it first.
    pub(super) is_torn: bool,
    /// The value of `written` just after this write.
    mark: u64,
}

impl WritePiece {
    /// `None` for zeroes.
    pub(super) fn data(&self) -> Option<&[u8]> {
        let (start, data) = self.source.as_ref()?;
        data.get(usize::try_from(self.range.start - start).ok()?..usize::try_from(self.range.end - start).ok()?)
    }

    /// The piece in parts of at most `step` bytes.
    pub(super) fn parts(self, step: usize) -> impl Iterator<Item = Self> {
        self.range.clone().step_by(step).map(move |start| {
            let range = start..self.range.end.min(start.saturating_add(step as u64));
            Self { range, ..self.clone() }
        })
    }
}

impl UnflushedWrites {
    /// A write has completed. `data` is `None` for zeroes.
    pub(super) fn insert(&mut self, range: Range<u64>, data: Option<IoBuf>) {
        self.remove(&range);
        if range.is_empty() {
            return;
        }
        self.written += (range.end - range.start).div_ceil(if data.is_some() { 1 } else { ZEROES_DISCOUNT });
        let source = data.map(|data| (range.start, data));
        self.pieces.insert(range.start, WritePiece { range, source, is_torn: false, mark: self.written });
    }

    /// The earlier content of `range` must not be restored.
    pub(super) fn remove(&mut self, range: &Range<u64>) {
        if self.pieces.range(..range.end).next_back().is_none_or(|(_, piece)| piece.range.end <= range.start) {
            return;
        }
        self.split_around(range);
        while let Some((&start, _)) = self.pieces.range(range.clone()).next() {
            self.pieces.remove(&start);
        }
    }

    /// A write to `range` has failed.
    pub(super) fn tear(&mut self, range: &Range<u64>) {
        self.split_around(range);
        for (_, piece) in self.pieces.range_mut(range.clone()) {
            piece.is_torn = true;
        }
    }

    fn split_around(&mut self, range: &Range<u64>) {
        for at in [range.start, range.end] {
            if let Some((_, piece)) = self.pieces.range_mut(..at).next_back().filter(|(_, piece)| piece.range.end > at)
            {
                let rest = WritePiece { range: at..piece.range.end, ..piece.clone() };
                piece.range.end = at;
                self.pieces.insert(at, rest);
            }
        }
    }

    /// A position after all writes so far, for [`UnflushedWrites::retire`].
    pub(super) const fn mark(&self) -> u64 {
        self.written
    }

    /// Drops the writes before `mark`, because a flush that began after it has succeeded.
    pub(super) fn retire(&mut self, mark: u64) {
        self.flushed = self.flushed.max(mark);
        self.pieces.retain(|_, piece| piece.mark > mark);
    }

    /// An upper bound of the memory that the data takes.
    pub(super) const fn bytes(&self) -> u64 {
        self.written - self.flushed
    }

    pub(super) fn pieces(&self) -> Vec<WritePiece> {
        self.pieces.values().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_pieces_have_the_newest_unflushed_content(
            steps in prop::collection::vec((0..6_u8, 0..48_u8, 0..16_u8), 0..40)
        ) {
            // For each byte: its value, whether it is torn, and whether it is older than the mark.
            let (mut unflushed, mut model, mut mark) = (UnflushedWrites::default(), [None; 64], 0);
            for (kind, start, len) in steps {
                let range = u64::from(start)..u64::from(start + len);
                let bytes = &mut model[usize::from(start)..usize::from(start + len)];
                match kind {
                    0 | 1 => {
                        let data: Vec<u8> = (0..len).map(|index| kind * (index + len)).collect();
                        bytes.iter_mut().zip(&data).for_each(|(byte, value)| *byte = Some((*value, false, false)));
                        unflushed.insert(range, (kind == 1).then(|| IoBuf::copied_from(&data)));
                    }
                    2 => {
                        bytes.fill(None);
                        unflushed.remove(&range);
                    }
                    3 => {
                        bytes.iter_mut().flatten().for_each(|byte| byte.1 = true);
                        unflushed.tear(&range);
                    }
                    4 => {
                        model.iter_mut().flatten().for_each(|byte| byte.2 = true);
                        mark = unflushed.mark();
                    }
                    _ => {
                        model = model.map(|byte| byte.filter(|(_, _, is_old)| !is_old));
                        unflushed.retire(mark);
                    }
                }
                let mut found = [None; 64];
                for piece in unflushed.pieces().into_iter().flat_map(|piece| piece.parts(5)) {
                    for (index, at) in piece.range.clone().enumerate() {
                        let value = piece.data().map_or(0, |data| data[index]);
                        prop_assert_eq!(found[usize::try_from(at).unwrap()].replace((value, piece.is_torn)), None);
                    }
                }
                prop_assert_eq!(found, model.map(|byte| byte.map(|(value, is_torn, _)| (value, is_torn))));
            }
        }
    }
}
