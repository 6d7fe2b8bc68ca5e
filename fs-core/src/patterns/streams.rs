//! Detects sequential reads and sizes their readahead. A stream is identified by its file and position, so a file can
//! have several.

use std::collections::VecDeque;
use std::ops::Range;

use crate::types::InodeNo;

/// The positions that are remembered, separately for streams and for reads that may begin one.
const STREAMS_MAX: usize = 64;
/// The number of consecutive reads that make a stream. Two are too few: databases often read a header and then its
/// record.
const READS_MIN: u32 = 3;
const STEP_MIN_BYTES: u64 = 32 << 10;
const STEP_MAX_BYTES: u64 = 1 << 20;
/// The steps by which the readahead leads the reader.
const LEAD_STEPS: u64 = 2;

struct Stream {
    ino: InodeNo,
    /// The end of the last read.
    position: u64,
    /// The number of consecutive reads, up to `READS_MIN`.
    reads: u32,
    /// The end of the readahead, and the size of its last step.
    readahead_end: u64,
    step: u64,
}

/// The recent streams. Both queues have the latest first. Random reads pass only through `candidates`, and so displace
/// no stream.
#[derive(Default)]
pub(crate) struct ReadStreams {
    active: VecDeque<Stream>,
    candidates: VecDeque<Stream>,
}

fn take(queue: &mut VecDeque<Stream>, ino: InodeNo, offset: u64) -> Option<Stream> {
    // A reader may skip pages that it has cached, or share the scan with other processes.
    let index = queue.iter().position(|it| it.ino == ino && it.position.abs_diff(offset) <= it.step / 4)?;
    queue.remove(index)
}

impl ReadStreams {
    /// Records a read, and returns the bytes to read ahead.
    pub(crate) fn read(&mut self, ino: InodeNo, bytes: Range<u64>, is_cached: bool) -> Option<Range<u64>> {
        let found = take(&mut self.active, ino, bytes.start).or_else(|| take(&mut self.candidates, ino, bytes.start));
        let new = || (!is_cached).then_some(Stream { ino, position: 0, reads: 0, readahead_end: 0, step: 0 });
        let mut stream = found.or_else(new)?;
        let is_sequential = stream.position == bytes.start;
        stream.position = bytes.end;
        stream.reads = READS_MIN.min(stream.reads + 1);
        let len = bytes.end - bytes.start;
        let step = if stream.reads < READS_MIN || !is_sequential {
            None
        } else if is_cached {
            (stream.step > 0 && stream.readahead_end.saturating_sub(bytes.end) < LEAD_STEPS * stream.step)
                .then_some(2 * stream.step)
        } else {
            // The first readahead, or the cache has not kept the previous one.
            stream.readahead_end = 0;
            Some((stream.step / 4).max(4 * len))
        };
        let next = step.map(|step| {
            let start = stream.readahead_end.max(bytes.end);
            stream.step = step.clamp(STEP_MIN_BYTES, STEP_MAX_BYTES);
            stream.readahead_end = start.saturating_add(stream.step.max(2 * len.min(STEP_MAX_BYTES)));
            start..stream.readahead_end
        });
        let queue = if stream.step > 0 { &mut self.active } else { &mut self.candidates };
        queue.truncate(STREAMS_MAX - 1);
        queue.push_front(stream);
        next
    }
}
