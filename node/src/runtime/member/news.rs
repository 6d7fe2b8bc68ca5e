//! What the client is told, in order, and what has to be done before it hears more.

use std::collections::VecDeque;

use cluster::engine::io as membership;
use cluster::id::{Span, Tick};

use super::Member;
use crate::engine::io::Output;
use crate::runtime::platform::Duty;

/// So much one thread tells the client in a row, which may have other things to do.
const NEWS_IN_A_ROW: usize = 64;
/// Whoever takes longer to hear one thing keeps all others waiting; the log says so.
const PATIENCE: Span = Span::ms(1000);

/// Next in the queue.
#[allow(clippy::large_enum_variant)] // Almost all are the large one.
#[derive(Debug)]
enum News {
    Tell(Output),
    Do(Duty),
}

/// The queue, and who empties it.
#[derive(Debug, Default)]
pub(super) struct Queue {
    news: VecDeque<News>,
    /// Somebody is telling the client.
    is_telling: bool,
    /// Since when the client has been hearing one thing, and after which time the log says so next.
    hearing: Option<(Tick, Span)>,
}

impl Queue {
    pub(super) fn tell(&mut self, news: Output) {
        self.news.push_back(News::Tell(news));
    }

    pub(super) fn first_do(&mut self, duty: Duty) {
        self.news.push_back(News::Do(duty));
    }

    /// For how long the client has kept everybody waiting, if that is to be said now: seldom, the longer it takes.
    fn complaint(&mut self, now: Tick) -> Option<Span> {
        let (since, after) = self.hearing.as_mut()?;
        let waited = now.since(*since);
        (waited >= *after).then(|| {
            *after = waited.part(2, 1);
            waited
        })
    }

    fn heard(&mut self, now: Tick) {
        let Some((since, _)) = self.hearing.take() else { return };
        if now.since(since) >= PATIENCE {
            tracing::warn!(elapsed_ms = now.since(since).as_ms(), "cluster event handler was slow");
        }
    }
}

impl Member {
    /// Logs a warning if the client's event handler has not returned in time.
    pub(crate) fn check_handler(&self) {
        let waited = self.0.state.lock().queue.complaint(self.now());
        if let Some(waited) = waited {
            tracing::warn!(elapsed_ms = waited.as_ms(), "cluster event handler blocked; lock grants are delayed");
        }
    }

    /// One thread at a time tells the client, so that news stay in order; the others leave theirs to it.
    pub(super) fn tell_client(&self) {
        let was_telling = std::mem::replace(&mut self.0.state.lock().queue.is_telling, true);
        if !was_telling {
            self.go_on_telling();
        }
    }

    fn go_on_telling(&self) {
        let mut state = self.0.state.lock();
        for _ in 0..NEWS_IN_A_ROW {
            let news = match state.queue.news.pop_front() {
                None => break,
                Some(News::Tell(news)) => news,
                Some(News::Do(duty)) => {
                    drop(state);
                    let member = self.clone();
                    self.clock().spawn(async move {
                        member.fencer().perform(member.clone(), duty).await;
                        member.go_on_telling();
                    });
                    return;
                }
            };
            if self.is_withheld(&news) {
                continue;
            }
            state.queue.hearing = Some((self.now(), PATIENCE));
            drop(state);
            self.0.client.hear(self, news);
            state = self.0.state.lock();
            state.queue.heard(self.now());
        }
        state.queue.is_telling = false;
        if !state.queue.news.is_empty() {
            let member = self.clone();
            self.clock().spawn(async move { member.tell_client() });
        }
    }

    /// The others count on the watchdog whenever the gate is open.
    fn is_withheld(&self, news: &Output) -> bool {
        matches!(news, Output::Membership(membership::Output::LeaseUntil { .. }))
            && self.0.fencer.is_watchdog_disarmed()
    }
}
