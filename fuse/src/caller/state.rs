//! Finds out whether a thread runs or sleeps, from its scheduler state, flags and wait channel.

use std::time::Duration;

use rustix::io::Errno;
use support::proc::{self, Stat, Status};

/// Task flags, which have had these values since before Linux 5.14.
const PF_IO_WORKER: u32 = 0x10;
const PF_MEMALLOC: u32 = 0x800;

/// The unit of CPU times in /proc.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The scheduler state of a thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThreadState {
    /// It sleeps interruptibly, is stopped or has exited.
    Idle,
    /// It runs, or waits for a CPU.
    Runnable {
        /// The CPU time that it has used so far.
        cpu_time: Duration,
    },
    /// It frees memory for an allocation, and may sleep meanwhile.
    Reclaiming,
    /// It sleeps uninterruptibly for another reason.
    Blocked {
        /// Changes whenever the thread wakes up and sleeps again.
        sleeps: u64,
        /// What it waits for.
        channel: WaitChannel,
    },
}

/// What `/proc/PID/wchan` shows of a blocked thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitChannel {
    /// It waits for a locked page, or for another thread's lookup.
    PageOrName,
    /// Another function. That proves nothing, because the names differ between kernels.
    Other,
    /// Nothing: the daemon lacks ptrace permission, the kernel cannot name the function, or the thread has just woken.
    Hidden,
}

impl WaitChannel {
    fn parse(text: &str) -> Self {
        if ["page", "folio", "d_alloc_parallel", "d_wait_lookup"].iter().any(|part| text.contains(part)) {
            Self::PageOrName
        } else if matches!(text.trim(), "" | "0") {
            Self::Hidden
        } else {
            Self::Other
        }
    }
}

impl ThreadState {
    pub fn of(thread: u32) -> Self {
        let stat = match Stat::of(thread) {
            Ok(stat) => stat,
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::SRCH)) => {
                return Self::Idle;
            }
            // The daemon may lack descriptors or memory. The thread may still be running.
            Err(_) => return Self::Runnable { cpu_time: Duration::ZERO },
        };
        match stat.state {
            'R' | 'D' if has_flag(thread, PF_MEMALLOC) => Self::Reclaiming,
            'R' => Self::Runnable { cpu_time: CLOCK_TICK * u32::try_from(stat.cpu_time).unwrap_or(u32::MAX) },
            'D' => {
                let sleeps = Status::of(thread).and_then(|it| it.field("voluntary_ctxt_switches")?.parse().ok());
                let channel = proc::text(thread, &format!("task/{thread}/wchan")).unwrap_or_default();
                Self::Blocked { sleeps: sleeps.unwrap_or(0), channel: WaitChannel::parse(&channel) }
            }
            _ => Self::Idle,
        }
    }
}

/// Whether `thread` executes requests of io_uring.
pub fn is_io_worker(thread: u32) -> bool {
    has_flag(thread, PF_IO_WORKER)
}

fn has_flag(thread: u32, flag: u32) -> bool {
    let stat = proc::text(thread, &format!("task/{thread}/stat")).unwrap_or_default();
    flags(&stat).is_some_and(|flags| flags & flag != 0)
}

/// The task flags in the text of /proc/PID/stat.
fn flags(stat: &str) -> Option<u32> {
    stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(6)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_flags_follow_a_name_with_spaces_and_parentheses() {
        assert_eq!(flags("7 (a) D (b) D 1 7 7 0 -1 4196368 90 0"), Some(0x40_0000 | PF_MEMALLOC | PF_IO_WORKER));
    }

    #[test]
    fn waits_for_a_directory_lock_are_not_mistaken_for_waits_for_a_page_or_a_name() {
        for channel in ["folio_wait_bit_common", "wait_on_page_bit_common", "__lock_page", "d_alloc_parallel"] {
            assert_eq!(WaitChannel::parse(channel), WaitChannel::PageOrName, "{channel}");
        }
        for channel in ["rwsem_down_write_slowpath", "lock_rename", "start_dirop", "iterate_dir"] {
            assert_eq!(WaitChannel::parse(channel), WaitChannel::Other, "{channel}");
        }
        assert_eq!(["", "0"].map(WaitChannel::parse), [WaitChannel::Hidden; 2]);
    }

    #[test]
    fn the_current_thread_is_runnable_and_a_missing_one_idle() {
        let own = rustix::thread::gettid().as_raw_pid().cast_unsigned();
        assert!(matches!(ThreadState::of(own), ThreadState::Runnable { .. }) && !is_io_worker(own));
        assert_eq!(ThreadState::of(u32::MAX), ThreadState::Idle);
    }
}
