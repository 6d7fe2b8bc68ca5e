//! Delivers the member's events to its client, in order and one at a time. The queue also holds duties of the fencer,
//! such as petting the watchdog, each of which must complete before the next event is delivered.

use std::collections::VecDeque;

use cluster::engine::io as membership;
use cluster::id::{Span, Tick};

use super::Member;
use crate::engine::io::Output;
use crate::runtime::platform::Duty;

/// The most events that one thread delivers in a row, since it may have other work. A new task delivers the rest.
const NEWS_IN_A_ROW: usize = 64;
/// A handler that takes longer than this for one event is logged, because it delays all later events.
const PATIENCE: Span = Span::ms(1000);

/// An entry of the queue.
#[allow(clippy::large_enum_variant)] // Almost all entries are of the large variant.
#[derive(Debug)]
enum News {
    Tell(Output),
    Do(Duty),
}

/// The undelivered events and duties, and the state of their delivery.
#[derive(Debug, Default)]
pub(super) struct Queue {
    news: VecDeque<News>,
    /// A thread or task is working through the queue.
    is_telling: bool,
    /// When the handler began with its current event, and the elapsed time at which the next warning is due.
    hearing: Option<(Tick, Span)>,
}

impl Queue {
    pub(super) fn tell(&mut self, news: Output) {
        self.news.push_back(News::Tell(news));
    }

    pub(super) fn first_do(&mut self, duty: Duty) {
        self.news.push_back(News::Do(duty));
    }

    /// How long the handler has been running, if a warning is due. The next one is due after twice that time.
    fn complaint(&mut self, now: Tick) -> Option<Span> {
        let (since, after) = self.hearing.as_mut()?;
        let waited = now.since(*since);
        if waited < *after {
            return None;
        }
        *after = waited.part(2, 1);
        Some(waited)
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

    /// Delivers the queued events, unless another thread is doing so. That thread then delivers the new ones too, which
    /// keeps them in order.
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

    /// Whether to drop an event that would open the lease gate while the watchdog is disarmed. Peers count on the
    /// watchdog whenever the gate is open.
    fn is_withheld(&self, news: &Output) -> bool {
        matches!(news, Output::Membership(membership::Output::LeaseUntil { .. }))
            && self.0.fencer.is_watchdog_disarmed()
    }
}
