//! [`Offers`]: decides whether to accept the store's [`Offer`] of a message that this process enqueued. It does no I/O
//! and reads no clock.
//!
//! We accept once a worker has started that very message, or if the store has no due message left. In every other case,
//! we drop the offer or let it time out, and the store notifies all instances.

use std::collections::VecDeque;

use inbox_core::store::internal::{NotifyAll, Offer};
use inbox_core::{MessageId, PendingMessage};

use crate::engine::job::{Job, Origin, Task};

/// How many dequeued and started messages we remember. A dequeue can find a message before its offer arrives.
const MAX_RECENT: usize = 32;

/// The most handovers that we save up.
const MAX_HANDOVERS: usize = 32;

/// How far we have got with the offered message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    NeedsTake,
    /// A dequeue that began after the offer is in flight.
    Taking,
    /// We have leased the message, but no worker has started it.
    Taken,
}

#[derive(Default)]
pub(super) struct Offers {
    open: Option<(Offer, Stage)>,
    taken: VecDeque<MessageId>,
    started: VecDeque<MessageId>,
    /// One per recent offer. See [`handover`](Self::handover).
    handovers: VecDeque<NotifyAll>,
}

impl Offers {
    pub(super) fn receive(&mut self, offer: Offer) {
        push_bounded(&mut self.handovers, offer.notify_all(), MAX_HANDOVERS);
        if self.started.contains(&offer.id()) {
            offer.accept();
        } else if self.taken.contains(&offer.id()) {
            self.open = Some((offer, Stage::Taken));
        } else {
            self.open = Some((offer, Stage::NeedsTake));
        }
    }

    /// Returns whether to dequeue now because of an offer. If we could not start a message right away, declines the
    /// offer instead, so that the message stays in the store for an instance that can.
    pub(super) fn needs_take(&mut self, can_start: bool) -> bool {
        self.open.take_if(|(_, stage)| *stage == Stage::NeedsTake && !can_start);
        matches!(self.open, Some((_, Stage::NeedsTake)))
    }

    pub(super) fn record_take_start(&mut self) {
        if let Some((_, stage @ Stage::NeedsTake)) = &mut self.open {
            *stage = Stage::Taking;
        }
    }

    /// Returns whether the dequeue found the offered message. `has_seen_all` is whether it covered every shard and lane.
    pub(super) fn record_take_result(&mut self, messages: &[PendingMessage], has_seen_all: bool) -> bool {
        for pending in messages {
            push_bounded(&mut self.taken, pending.message.id, MAX_RECENT);
        }
        let Some((offer, stage)) = &mut self.open else {
            return false;
        };
        if messages.iter().any(|pending| pending.message.id == offer.id()) {
            *stage = Stage::Taken;
            return true;
        }
        let missed = self.open.take_if(|(_, stage)| *stage == Stage::Taking);
        if let Some((offer, _)) = missed.filter(|_| messages.is_empty() && has_seen_all) {
            // Another instance was faster, or the transaction rolled back. A notification would only cause more
            // dequeues, which would in turn beat more offers. If the message comes back, our early polls find it.
            offer.accept();
        }
        false
    }

    /// Declines the offer of a message that goes back to the store.
    pub(super) fn decline(&mut self, id: MessageId) {
        self.open.take_if(|(offer, _)| offer.id() == id);
    }

    /// Records that a worker has received these jobs.
    pub(super) fn record_start(&mut self, jobs: &[Job]) {
        for job in jobs.iter().filter(|job| job.origin == Origin::Store) {
            let id = job.message().id;
            let offer = self.open.take_if(|(offer, _)| offer.id() == id);
            // With this task, the worker only returns the message to the store.
            if matches!(job.task, Task::JoinBacklog) {
                continue;
            }
            push_bounded(&mut self.started, id, MAX_RECENT);
            if let Some((offer, _)) = offer {
                offer.accept();
            }
        }
    }

    /// Returns a function for a *handover*: a notification about messages that we returned to the store because we
    /// cannot process them. The other instances may never have heard of those messages.
    ///
    /// Each offer allows one handover. Without that limit, relays would keep notifying each other about a message that
    /// none of them can publish.
    pub(super) fn handover(&mut self) -> Option<NotifyAll> {
        self.handovers.pop_back()
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T, max_len: usize) {
    if queue.len() == max_len {
        queue.pop_front();
    }
    queue.push_back(item);
}
