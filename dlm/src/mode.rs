//! The six lock modes, their compatibility and their order.
//!
//! The tables are those of the VMS lock manager, which later DLMs have kept.

/// A lock mode: the access that it gives its holder, and the access that it leaves to other holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Mode {
    /// NL: no access. Keeps the resource and its lock value block (LVB) in existence.
    Null = 0,
    /// CR: read access; other holders may write.
    ConcurrentRead = 1,
    /// CW: read and write access; other holders may have the same.
    ConcurrentWrite = 2,
    /// PR: read access for any number of holders; no holder may write.
    ProtectedRead = 3,
    /// PW: write access for one holder; other holders may only read unprotected (CR).
    ProtectedWrite = 4,
    /// EX: exclusive access.
    Exclusive = 5,
}

use Mode::{ConcurrentRead, ConcurrentWrite, Exclusive, Null, ProtectedRead, ProtectedWrite};

impl Mode {
    /// All six, weakest first.
    pub const ALL: [Self; 6] = [Null, ConcurrentRead, ConcurrentWrite, ProtectedRead, ProtectedWrite, Exclusive];

    /// Whether two locks on one resource may hold these modes at the same time.
    #[must_use]
    pub const fn compatible(self, other: Self) -> bool {
        match self {
            Null => true,
            ConcurrentRead => !matches!(other, Exclusive),
            ConcurrentWrite => matches!(other, Null | ConcurrentRead | ConcurrentWrite),
            ProtectedRead => matches!(other, Null | ConcurrentRead | ProtectedRead),
            ProtectedWrite => matches!(other, Null | ConcurrentRead),
            Exclusive => matches!(other, Null),
        }
    }

    /// Whether `self` allows everything that `other` allows. A conversion from `self` to `other` is then a
    /// *down-conversion*, which never waits. True for equal modes. Neither of CW and PR covers the other.
    #[must_use]
    pub const fn covers(self, other: Self) -> bool {
        match self {
            Null => matches!(other, Null),
            ConcurrentRead => matches!(other, Null | ConcurrentRead),
            ConcurrentWrite => matches!(other, Null | ConcurrentRead | ConcurrentWrite),
            ProtectedRead => matches!(other, Null | ConcurrentRead | ProtectedRead),
            ProtectedWrite => !matches!(other, Exclusive),
            Exclusive => true,
        }
    }

    /// The weakest mode that covers both.
    #[must_use]
    pub const fn join(self, other: Self) -> Self {
        if self.covers(other) {
            self
        } else if other.covers(self) {
            other
        } else {
            ProtectedWrite
        }
    }

    /// The strongest mode that both cover. A lock holds this while it is being converted from `self` to `other`.
    #[must_use]
    pub const fn meet(self, other: Self) -> Self {
        if self.covers(other) {
            other
        } else if other.covers(self) {
            self
        } else {
            ConcurrentRead
        }
    }

    /// Whether a holder may change the protected data, so that its changes must be written back or replayed before
    /// other nodes see them.
    #[must_use]
    pub const fn writes(self) -> bool {
        matches!(self, ConcurrentWrite | ProtectedWrite | Exclusive)
    }

    /// Whether a holder may set the resource's LVB.
    #[must_use]
    pub const fn sets_value(self) -> bool {
        matches!(self, ProtectedWrite | Exclusive)
    }

    /// Whether this mode conflicts with every mode that writes. If a survivor holds it, no victim held such a mode.
    #[must_use]
    pub(crate) const fn excludes_writers(self) -> bool {
        matches!(self, ProtectedRead | ProtectedWrite | Exclusive)
    }

    /// The mode with this number.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }

    /// The mode's number: 0 (NL) to 5 (EX).
    #[must_use]
    pub const fn number(self) -> u8 {
        self as u8
    }
}

impl std::fmt::Display for Mode {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Null => "NL",
            ConcurrentRead => "CR",
            ConcurrentWrite => "CW",
            ProtectedRead => "PR",
            ProtectedWrite => "PW",
            Exclusive => "EX",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows and columns: NL CR CW PR PW EX.
    const COMPATIBLE: [&str; 6] = ["++++++", "+++++-", "+++---", "++-+--", "++----", "+-----"];
    /// Row converted to column: `d` down or the same, `u` up, `m` neither.
    const CONVERSION: [&str; 6] = ["duuuuu", "dduuuu", "dddmuu", "ddmduu", "dddddu", "dddddd"];

    fn cell(table: [&str; 6], row: Mode, column: Mode) -> char {
        table[usize::from(row.number())].chars().nth(usize::from(column.number())).unwrap()
    }

    #[test]
    fn compatibility_is_the_published_table() {
        for a in Mode::ALL {
            for b in Mode::ALL {
                assert_eq!(a.compatible(b), cell(COMPATIBLE, a, b) == '+', "{a} {b}");
                assert_eq!(a.compatible(b), b.compatible(a), "{a} {b}");
            }
        }
    }

    #[test]
    fn conversions_are_the_table_and_follow_from_compatibility() {
        for a in Mode::ALL {
            for b in Mode::ALL {
                let kind = match (a.covers(b), b.covers(a)) {
                    (true, _) => 'd',
                    (false, true) => 'u',
                    (false, false) => 'm',
                };
                assert_eq!(kind, cell(CONVERSION, a, b), "{a} {b}");
                let follows = Mode::ALL.iter().all(|other| !a.compatible(*other) || b.compatible(*other));
                assert_eq!(a.covers(b), follows, "{a} {b}");
            }
        }
    }

    #[test]
    fn join_and_meet_are_bounds() {
        for a in Mode::ALL {
            for b in Mode::ALL {
                assert!(a.join(b).covers(a) && a.join(b).covers(b));
                assert!(a.covers(a.meet(b)) && b.covers(a.meet(b)));
                for c in Mode::ALL {
                    assert!(!(c.covers(a) && c.covers(b)) || c.covers(a.join(b)), "{a} {b} {c}");
                    assert!(!(a.covers(c) && b.covers(c)) || a.meet(b).covers(c), "{a} {b} {c}");
                }
            }
        }
    }

    #[test]
    fn a_mode_that_excludes_writers_is_incompatible_with_each() {
        for a in Mode::ALL {
            let excludes = Mode::ALL.iter().filter(|mode| mode.writes()).all(|mode| !a.compatible(*mode));
            assert_eq!(a.excludes_writers(), excludes, "{a}");
        }
    }

    #[test]
    fn mode_numbers_round_trip() {
        for mode in Mode::ALL {
            assert_eq!(Mode::from_number(mode.number()), Some(mode));
        }
        assert_eq!(Mode::from_number(6), None);
    }
}
