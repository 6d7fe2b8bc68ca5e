//! Delivers the member's events to its client, in order and one at a time. The queue also holds duties of the fencer,
//! such as petting the watchdog, each of which must complete before the next event is delivered.

use std::collections::VecDeque;

use cluster::engine::io as membership;
use cluster::id::{Span, Tick};

use super::Member;
use crate::engine::io::Output;
use crate::runtime::platform::Duty;

/// The most events that one thread delivers in a row, since it may have other work. A new task delivers the rest.
const EVENT_BATCH_MAX: usize = 64;
/// A handler that takes longer than this for one event is logged, because it delays all later events.
const SLOW_HANDLER: Span = Span::ms(1000);

/// An entry of the queue.
#[allow(clippy::large_enum_variant)] // Almost all entries are of the large variant.
#[derive(Debug)]
enum QueueEntry {
    Event(Output),
    Duty(Duty),
}

/// The undelivered events and duties, and the state of their delivery.
#[derive(Debug, Default)]
pub(super) struct EventQueue {
    entries: VecDeque<QueueEntry>,
    /// A thread or task is working through the queue.
    is_delivering: bool,
    /// When the handler began with its current event, and the elapsed time at which the next warning is due.
    running_handler: Option<(Tick, Span)>,
}

impl EventQueue {
    pub(super) fn push_event(&mut self, event: Output) {
        self.entries.push_back(QueueEntry::Event(event));
    }

    pub(super) fn push_duty(&mut self, duty: Duty) {
        self.entries.push_back(QueueEntry::Duty(duty));
    }

    /// How long the handler has been running, if a warning is due. The next one is due after twice that time.
    fn due_warning(&mut self, now: Tick) -> Option<Span> {
        let (since, after) = self.running_handler.as_mut()?;
        let waited = now.since(*since);
        if waited < *after {
            return None;
        }
        *after = waited.part(2, 1);
        Some(waited)
    }

    fn on_handler_returned(&mut self, now: Tick) {
        let Some((since, _)) = self.running_handler.take() else { return };
        if now.since(since) >= SLOW_HANDLER {
            tracing::warn!(elapsed_ms = now.since(since).as_ms(), "cluster event handler was slow");
        }
    }
}

impl Member {
    /// Logs a warning if the client's event handler has not returned in time.
    pub(crate) fn check_handler(&self) {
        let waited = self.0.state.lock().queue.due_warning(self.now());
        if let Some(waited) = waited {
            tracing::warn!(elapsed_ms = waited.as_ms(), "cluster event handler blocked; lock grants are delayed");
        }
    }

    /// Delivers the queued events, unless another thread is doing so. That thread then delivers the new ones too, which
    /// keeps them in order.
    pub(super) fn deliver_events(&self) {
        let was_delivering = std::mem::replace(&mut self.0.state.lock().queue.is_delivering, true);
        if !was_delivering {
            self.continue_delivery();
        }
    }

    fn continue_delivery(&self) {
        let mut state = self.0.state.lock();
        for _ in 0..EVENT_BATCH_MAX {
            let event = match state.queue.entries.pop_front() {
                None => break,
                Some(QueueEntry::Event(event)) => event,
                Some(QueueEntry::Duty(duty)) => {
                    drop(state);
                    let member = self.clone();
                    self.clock().spawn(async move {
                        member.fencer().perform(member.clone(), duty).await;
                        member.continue_delivery();
                    });
                    return;
                }
            };
            if self.is_withheld(&event) {
                continue;
            }
            state.queue.running_handler = Some((self.now(), SLOW_HANDLER));
            drop(state);
            self.0.client.handle_event(self, event);
            state = self.0.state.lock();
            state.queue.on_handler_returned(self.now());
        }
        state.queue.is_delivering = false;
        if !state.queue.entries.is_empty() {
            let member = self.clone();
            self.clock().spawn(async move { member.deliver_events() });
        }
    }

    /// Whether to drop an event that would open the lease gate while the watchdog is disarmed. Peers count on the
    /// watchdog whenever the gate is open.
    fn is_withheld(&self, event: &Output) -> bool {
        matches!(event, Output::Membership(membership::Output::LeaseUntil { .. }))
            && self.0.fencer.is_watchdog_disarmed()
    }
}
