//! What a daemon tells its guardian: a line of text for each.

use std::fmt;
use std::io::{self, PipeWriter, Write};
use std::str::FromStr;

use cluster::id::Tick;
use cluster::times::{DeadAfter, Lease};

use crate::system::mountinfo::FsId;

/// One line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Word {
    /// The mount that is guarded, and its daemon's process. Comes first.
    Of(FsId, u32),
    /// The daemon is well. It may act until then, on a lease of this length, and is evicted after this silence.
    Well(Tick, Lease, DeadAfter),
    /// The daemon ends by itself; whether it is to be started anew.
    Ends { again: bool },
    /// The daemon ends for a restart, and has left nothing in the kernel's caches.
    Restarts,
}

impl fmt::Display for Word {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Of(fs, pid) => writeln!(f, "of {} {} {pid}", fs.major, fs.minor),
            Self::Well(until, lease, dead_after) => {
                writeln!(f, "well {} {} {}", until.0, lease.as_ms(), dead_after.as_ms())
            }
            Self::Ends { again } => writeln!(f, "ends {}", u8::from(*again)),
            Self::Restarts => writeln!(f, "restarts"),
        }
    }
}

/// No line of ours.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NoWord;

impl FromStr for Word {
    type Err = NoWord;

    fn from_str(line: &str) -> Result<Self, NoWord> {
        let mut words = line.split_whitespace();
        let name = words.next().ok_or(NoWord)?;
        let mut number = || words.next().and_then(|word| word.parse::<u64>().ok()).ok_or(NoWord);
        let small = |number: u64| u32::try_from(number).map_err(|_| NoWord);
        Ok(match name {
            "of" => Self::Of(FsId { major: small(number()?)?, minor: small(number()?)? }, small(number()?)?),
            "well" => Self::Well(
                Tick(number()?),
                Lease::from_ms(small(number()?)?).ok_or(NoWord)?,
                DeadAfter::from_ms(small(number()?)?).ok_or(NoWord)?,
            ),
            "ends" => Self::Ends { again: number()? != 0 },
            "restarts" => Self::Restarts,
            _ => return Err(NoWord),
        })
    }
}

/// The way to the guardian, who takes the daemon for dead when it is closed.
#[derive(Debug)]
pub(crate) struct Line {
    pipe: PipeWriter,
    has_failed: bool,
}

impl Line {
    /// Waits for nobody: a guardian that does not listen is to be replaced.
    ///
    /// # Errors
    /// What the operating system reports.
    pub(crate) fn new(pipe: PipeWriter) -> io::Result<Self> {
        let flags = rustix::fs::fcntl_getfl(&pipe)?;
        rustix::fs::fcntl_setfl(&pipe, flags | rustix::fs::OFlags::NONBLOCK)?;
        Ok(Self { pipe, has_failed: false })
    }

    /// Whether the guardian has got this and everything before.
    pub(crate) fn tell(&mut self, word: Word) -> bool {
        // So short a line is written whole, or not at all.
        self.has_failed |= self.pipe.write_all(word.to_string().as_bytes()).is_err();
        !self.has_failed
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    #[test]
    fn words_arrive_as_they_were_said() {
        let (mut reader, writer) = io::pipe().unwrap();
        let mut line = Line::new(writer).unwrap();
        let words = [
            Word::Of(FsId { major: 0, minor: 45 }, 4711),
            Word::Well(Tick(u64::MAX), Lease::DEFAULT, DeadAfter::MAX),
            Word::Ends { again: true },
            Word::Ends { again: false },
            Word::Restarts,
        ];
        assert!(words.into_iter().all(|word| line.tell(word)));
        drop(line);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        let heard: Vec<Word> = text.lines().map(|line| line.parse().unwrap()).collect();
        assert_eq!(heard, words);
        for nonsense in ["", "ends", "ends -1", "well 5 0", "of 1 2", "of 1 5000000000 3", "what 5"] {
            assert_eq!(nonsense.parse::<Word>(), Err(NoWord), "{nonsense}");
        }
    }

    #[test]
    fn a_guardian_that_does_not_listen_is_noticed() {
        let (reader, writer) = io::pipe().unwrap();
        let mut line = Line::new(writer).unwrap();
        while line.tell(Word::Ends { again: true }) {}
        let mut taken = vec![0; 1 << 20];
        assert!((&reader).read(&mut taken).unwrap() > 0);
        assert!(!line.tell(Word::Ends { again: false }), "it has missed something");
    }
}
