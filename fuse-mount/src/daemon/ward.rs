//! The daemon's side of its [guardian](super::guardian): starts it, sends it heartbeats, and replaces it if it fails.

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::guardian::{FOLDER, GUARD, LEDGER, TABLE};
use crate::coherence::GuardTable;
use crate::coherence::guarded::{Line, Word};
use crate::kernel::{Ledger, Notifier};
use crate::system::mountinfo::FsId;

/// Until a guardian is started again that could not be.
const PAUSE: Duration = Duration::from_secs(10);

/// What the daemon says of itself.
pub(super) type Well = Box<dyn Fn() -> Word + Send + Sync>;

/// The guardian, as its daemon sees it.
pub(super) struct Guardian {
    pub(super) signaller: Signaller,
    keeper: JoinHandle<()>,
}

/// Tells the guardian how the daemon ends.
#[derive(Clone)]
pub(super) struct Signaller(Arc<Mutex<Link>>);

impl Signaller {
    /// Only the first call has an effect. If a new daemon is to follow, the guardian reads the connection from now on.
    pub(super) fn end(&self, word: Word) {
        let mut link = self.0.lock();
        link.ending.get_or_insert(word);
        link.end_if_dismissed();
    }
}

/// The daemon's connection to its guardian.
#[derive(Default)]
struct Link {
    line: Option<Line>,
    /// The daemon's last message, once it is exiting. A guardian that is being started gets it too.
    ending: Option<Word>,
}

impl Link {
    fn end_if_dismissed(&mut self) {
        if let Some(ending) = self.ending
            && let Some(mut line) = self.line.take()
        {
            line.tell(ending);
        }
    }
}

/// How a guardian is started.
struct Post {
    link: Arc<Mutex<Link>>,
    table: Arc<GuardTable>,
    ledger: Option<Arc<Ledger>>,
    well: Well,
    kernel: Notifier,
    fs: FsId,
    folder: PathBuf,
    is_in_front: bool,
}

impl Post {
    fn fill(&self) -> io::Result<Child> {
        let name = std::env::args_os().next().unwrap_or_else(|| "lunfs".into());
        let (words, line) = io::pipe()?;
        let mut line = Line::new(line)?;
        line.tell(Word::Of(self.fs, std::process::id()));
        line.tell((self.well)());
        let _inherited = super::superblock::pin_namespace_for_child();
        let table = self.table.for_child()?;
        let ledger = self.ledger.as_deref().map(Ledger::for_child).transpose()?;
        let numbers: Vec<String> = ledger.iter().flatten().map(|fd| fd.as_raw_fd().to_string()).collect();
        // The file of this program, even if it has been replaced since.
        let guardian = Command::new("/proc/self/exe")
            .arg0(name)
            .args(super::detach::arguments_with(GUARD))
            .env(FOLDER, &self.folder)
            .env(TABLE, table.as_raw_fd().to_string())
            .env(LEDGER, numbers.join(" "))
            .stdin(words)
            .stdout(self.kernel.descriptor()?)
            // Who has called mount waits for the end of what is written there.
            .stderr(if self.is_in_front { Stdio::inherit() } else { Stdio::null() })
            // What ends the daemon from a terminal is not meant for it.
            .process_group(0)
            .spawn()?;
        let mut link = self.link.lock();
        link.line = Some(line);
        link.end_if_dismissed();
        Ok(guardian)
    }

    /// Tells it that all is well, and replaces it when it does not hear that.
    async fn keep(self, guardian: Child) {
        let (post, mut guardian) = (Arc::new(self), Some(guardian));
        loop {
            let word = (post.well)();
            if guardian.is_some() && post.link.lock().line.as_mut().is_some_and(|line| line.tell(word)) {
                if let Word::Well(_, lease, _) = word {
                    tokio::time::sleep(Duration::from_micros(lease.times().beat().0)).await;
                }
                continue;
            }
            if post.link.lock().ending.is_some() {
                return;
            }
            let (next, old) = (Arc::clone(&post), guardian.take());
            let filled = tokio::task::spawn_blocking(move || {
                // Not to be left alone with the old line: it would take this process for dead.
                old.into_iter().for_each(|mut old| _ = old.kill().and_then(|()| old.wait()));
                next.fill()
            });
            match filled.await {
                Ok(Ok(next)) => {
                    tracing::warn!("guardian process exited or stopped responding; started a new one");
                    guardian = Some(next);
                }
                Ok(Err(error)) => {
                    tracing::error!(%error, "cannot restart the guardian process, will retry; until then the mount does not outlive its daemon");
                    tokio::time::sleep(PAUSE).await;
                }
                Err(_) => return,
            }
        }
    }
}

impl Guardian {
    /// Starts it. `kernel` is the connection of the filesystem `fs`; paths of this program's arguments begin at `folder`.
    ///
    /// # Errors
    /// What the operating system reports.
    pub(super) fn start(
        runtime: &Runtime,
        (table, ledger, well): (Arc<GuardTable>, Option<Arc<Ledger>>, Well),
        (kernel, fs): (Notifier, FsId),
        (folder, is_in_front): (&Path, bool),
    ) -> io::Result<Self> {
        let link = Arc::<Mutex<Link>>::default();
        let post =
            Post { link: Arc::clone(&link), table, ledger, well, kernel, fs, folder: folder.to_owned(), is_in_front };
        let guardian = post.fill()?;
        Ok(Self { signaller: Signaller(link), keeper: runtime.spawn(post.keep(guardian)) })
    }

    /// This process ends by itself.
    pub(super) fn dismiss(self, runtime: &Runtime, word: Word) {
        self.keeper.abort();
        runtime.block_on(self.keeper).ok();
        self.signaller.end(word);
    }
}
