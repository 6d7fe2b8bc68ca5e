//! Parses /proc/PID/syscall, and classifies system calls by their number.

use std::io;

use libc::c_long;
use support::proc;

/// How a read or write call takes its buffer and its position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IoForm {
    Plain,
    Positioned,
    Vectored,
    VectoredPositioned,
}

impl IoForm {
    pub(super) const ALL: [Self; 4] = [Self::Plain, Self::Positioned, Self::Vectored, Self::VectoredPositioned];
}

/// The groups of system calls that the daemon distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SyscallKind {
    Read(IoForm),
    Write(IoForm),
    /// Moves data between two descriptors.
    Splice,
    IoSubmit,
    /// Can truncate a file.
    Truncate,
    Rename,
    /// Opens or unlinks, and returns no attributes.
    PathWalk,
    /// Writes back the filesystem, and discards errors.
    Sync,
    Ioctl,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Abi {
    Native,
    /// The ABI of 32-bit programs: i386 on x86-64, and arm on AArch64.
    Compat,
}

/// The system call numbers of each kind and ABI. /proc does not show the ABI, so a number can match a native row and a
/// compat row.
const CALLS: &[(SyscallKind, Abi, &[c_long])] = &[
    (SyscallKind::Read(IoForm::Plain), Abi::Native, &[libc::SYS_read]),
    (SyscallKind::Read(IoForm::Positioned), Abi::Native, &[libc::SYS_pread64]),
    (SyscallKind::Read(IoForm::Vectored), Abi::Native, &[libc::SYS_readv]),
    (SyscallKind::Read(IoForm::VectoredPositioned), Abi::Native, &[libc::SYS_preadv, libc::SYS_preadv2]),
    (SyscallKind::Write(IoForm::Plain), Abi::Native, &[libc::SYS_write]),
    (SyscallKind::Write(IoForm::Positioned), Abi::Native, &[libc::SYS_pwrite64]),
    (SyscallKind::Write(IoForm::Vectored), Abi::Native, &[libc::SYS_writev]),
    (SyscallKind::Write(IoForm::VectoredPositioned), Abi::Native, &[libc::SYS_pwritev, libc::SYS_pwritev2]),
    (SyscallKind::Splice, Abi::Native, &[libc::SYS_splice, libc::SYS_sendfile, libc::SYS_copy_file_range]),
    (SyscallKind::IoSubmit, Abi::Native, &[libc::SYS_io_submit]),
    (
        SyscallKind::Truncate,
        Abi::Native,
        &[libc::SYS_truncate, libc::SYS_ftruncate, libc::SYS_openat, libc::SYS_openat2],
    ),
    // No call of a 32-bit program with one of these numbers returns attributes. That rules out rmdir(2) on x86-64.
    (SyscallKind::PathWalk, Abi::Native, &[libc::SYS_openat, libc::SYS_openat2, libc::SYS_unlinkat]),
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::PathWalk, Abi::Native, &[libc::SYS_open, libc::SYS_creat, libc::SYS_unlink]),
    (SyscallKind::Ioctl, Abi::Native, &[libc::SYS_ioctl]),
    (SyscallKind::Sync, Abi::Native, &[libc::SYS_sync, libc::SYS_fsconfig]),
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Truncate, Abi::Native, &[libc::SYS_open, libc::SYS_creat]),
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Rename, Abi::Native, &[libc::SYS_rename, libc::SYS_renameat, libc::SYS_renameat2]),
    // The first is renameat(2), and also rename(2) of 32-bit programs.
    #[cfg(target_arch = "aarch64")]
    (SyscallKind::Rename, Abi::Native, &[38, libc::SYS_renameat2]),
    // No native call with one of these numbers sleeps with a descriptor of the file as its first argument.
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Read(IoForm::Plain), Abi::Compat, &[3]),
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Read(IoForm::Positioned), Abi::Compat, &[180]),
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Read(IoForm::Vectored), Abi::Compat, &[145]),
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Read(IoForm::VectoredPositioned), Abi::Compat, &[333, 378]),
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Write(IoForm::Plain), Abi::Compat, &[4]),
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Write(IoForm::Positioned), Abi::Compat, &[181]),
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Write(IoForm::Vectored), Abi::Compat, &[146]),
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Write(IoForm::VectoredPositioned), Abi::Compat, &[334, 379]),
    // No native write has one of these numbers.
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Truncate, Abi::Compat, &[5, 8, 92, 93, 193, 194, 295]),
    // No native call with one of these numbers looks up a name.
    #[cfg(target_arch = "x86_64")]
    (SyscallKind::Rename, Abi::Compat, &[38, 302, 353]),
    #[cfg(target_arch = "aarch64")]
    (SyscallKind::Rename, Abi::Compat, &[329, 382]),
];

/// Marks the numbers of the x32 ABI.
const X32_BIT: c_long = 1 << 30;

impl SyscallKind {
    /// Whether the table has calls of this kind for this architecture.
    pub(super) fn is_listed(self) -> bool {
        CALLS.iter().any(|(kind, ..)| *kind == self)
    }
}

/// The number of a system call.
#[derive(Debug, Clone, Copy)]
pub(super) struct SyscallNumber(c_long);

impl SyscallNumber {
    pub(super) fn kinds(self, abi: Abi) -> impl Iterator<Item = SyscallKind> {
        let rows = CALLS.iter().filter(move |(_, row_abi, numbers)| *row_abi == abi && numbers.contains(&self.0));
        rows.map(|(kind, ..)| *kind)
    }

    pub(super) fn is(self, kind: SyscallKind, abi: Abi) -> bool {
        self.kinds(abi).any(|other| other == kind)
    }

    pub(super) fn is_in_any_abi(self, kind: SyscallKind) -> bool {
        self.is(kind, Abi::Native) || self.is(kind, Abi::Compat)
    }
}

/// The content of /proc/PID/syscall for a sleeping thread.
#[derive(Debug)]
pub(super) struct SystemCall {
    /// The raw number. `None` if the text is malformed.
    pub(super) number: Option<SyscallNumber>,
    /// The arguments, followed by the stack pointer and the program counter.
    pub(super) registers: Vec<u64>,
}

impl SystemCall {
    /// Reads the call in which `thread` sleeps. `None` if the thread is running.
    ///
    /// # Errors
    /// The thread has exited, or the daemon may not inspect it.
    pub(super) fn of(thread: u32) -> io::Result<Option<Self>> {
        let text = proc::text(thread, "syscall")?;
        Ok((text.trim() != "running").then(|| Self::parse(&text)))
    }

    pub(super) fn parse(text: &str) -> Self {
        let mut words = text.split_ascii_whitespace();
        let number = words.next().and_then(|word| word.parse().ok()).map(SyscallNumber);
        let registers = words.map_while(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok()).collect();
        Self { number, registers }
    }

    /// The number without the x32 bit, if the thread has made the call from user space.
    pub(super) fn user_number(&self) -> Option<SyscallNumber> {
        // A kernel thread has no user stack, and an io_uring worker shows the call number of the thread that started
        // it.
        if self.registers.ends_with(&[0, 0]) {
            return None;
        }
        self.number.map(|SyscallNumber(number)| SyscallNumber(number & !X32_BIT))
    }

    /// Outside a call, the number is -1.
    pub(super) fn is_fault(&self) -> bool {
        matches!(self.number, Some(SyscallNumber(-1)))
    }

    /// Whether this is known to be a rename with `RENAME_EXCHANGE`.
    pub(super) fn is_exchange(&self) -> bool {
        let has_flag = self.registers.get(4).is_some_and(|flags| flags & u64::from(libc::RENAME_EXCHANGE) != 0);
        has_flag && self.user_number().is_some_and(|number| number.0 == libc::SYS_renameat2)
    }
}
