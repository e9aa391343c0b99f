//! [`Sequencer`] restores stream order by holding messages back while earlier deliveries are missing. Does no I/O.
//!
//! JetStream redelivers a lost message only after `ack_wait`, and keeps delivering later messages in the meantime. We
//! detect a loss as a gap in the consumer sequence. After a gap, and at startup, the sequencer buffers messages until
//! this client has every message that the server counts as unacked. It then releases them in stream order.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use inbox_consumer::{FetchLimit, Fetched};

use crate::delivery::receipt::Receipt;

/// Maximum number of missing messages to nack at once. The server redelivers the rest after `ack_wait`.
const MAX_NACKS: usize = 20_000;

#[derive(Debug)]
pub(crate) struct Sequencer {
    state: State,
    last: Option<Receipt>,
    /// Stream sequences of the messages that were handed to the consumer and are not yet acked or nacked.
    released: BTreeSet<u64>,
    held_back: BTreeMap<u64, Fetched<Receipt>>,
    /// Whether the last pull ended with the redelivery of a message that we were missing, in which case more may
    /// follow.
    is_redelivering: bool,
    /// How long to wait for a lost message before continuing without it. Time during which the server is unreachable
    /// does not count.
    max_wait: Duration,
    /// The missing messages that we last gave up on, remembered so that we do not wait for them again.
    skipped: Option<Missing>,
    /// Whether the next message for a handler overtakes one that we gave up on.
    is_overtaking: bool,
}

#[derive(Debug, Clone, Copy)]
enum State {
    InOrder,
    /// Deliveries may have been lost, so new messages are held back. `has_nacked` is set once we have requested
    /// redelivery of the missing messages since the last gap.
    Recovering {
        has_nacked: bool,
        waited: Duration,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Missing {
    ack_floor: u64,
    count: usize,
}

/// What the caller has to do before it pulls again.
pub(crate) enum Recovery {
    Continue,
    /// Nack these messages to get them redelivered immediately. The server ignores nacks for messages that are already
    /// acked.
    Nack(Vec<Receipt>),
}

impl Sequencer {
    pub(crate) fn new(ack_wait: Duration) -> Self {
        Self {
            state: State::InOrder,
            last: None,
            released: BTreeSet::new(),
            held_back: BTreeMap::new(),
            is_redelivering: false,
            max_wait: 2 * ack_wait + Duration::from_secs(10),
            skipped: None,
            is_overtaking: false,
        }
    }

    pub(crate) fn receive(&mut self, pulled: Vec<Fetched<Receipt>>) {
        self.is_redelivering = false;
        for fetched in pulled {
            let Receipt { position, delivery, .. } = fetched.receipt;
            if self.last.as_ref().is_none_or(|last| last.delivery + 1 != delivery) {
                self.record_gap();
            }
            self.last = Some(fetched.receipt.clone());
            // Drop a redelivery of a message that is already buffered or being processed. The server accepts an ack for
            // the earlier delivery, so we do not need the new receipt.
            let is_known = self.released.contains(&position) || self.held_back.contains_key(&position);
            self.is_redelivering = fetched.deliveries > 1 && !is_known;
            if !is_known {
                self.held_back.insert(position, fetched);
            }
        }
    }

    fn record_gap(&mut self) {
        let waited = match self.state {
            State::InOrder => Duration::ZERO,
            State::Recovering { waited, .. } => waited,
        };
        self.state = State::Recovering {
            has_nacked: false,
            waited,
        };
    }

    /// Returns whether the buffer of messages waiting for a lost delivery has reached `limit`. Returns `false` while
    /// redeliveries are arriving, because the next pull may then bring a missing message instead of new ones.
    pub(crate) fn is_full(&self, limit: FetchLimit) -> bool {
        let bytes = || {
            self.held_back
                .values()
                .map(|fetched| fetched.message.size())
                .sum::<usize>()
        };
        !self.is_redelivering && (self.held_back.len() >= limit.messages || bytes() >= limit.bytes)
    }

    pub(crate) fn needs_info(&self) -> bool {
        matches!(self.state, State::Recovering { .. }) && !self.held_back.is_empty() && !self.is_redelivering
    }

    /// Decides what to do after a delivery may have been lost: nack the missing messages, keep waiting, or resume. A
    /// message is missing if the server counts it as unacked but this client does not have it.
    ///
    /// `took` is the duration of the last pull, which counts toward `max_wait`.
    pub(crate) fn recover(&mut self, info: &Info, took: Duration) -> Recovery {
        let (State::Recovering { has_nacked, waited }, Some(last)) = (self.state, &self.last) else {
            return Recovery::Continue;
        };
        // A cluster without a leader can return stale or empty consumer info.
        let is_current = info.delivered.consumer_sequence >= last.delivery;
        let ack_floor = info.ack_floor.stream_sequence;
        let waited = waited + took;
        self.state = State::Recovering {
            has_nacked: has_nacked || is_current,
            waited,
        };

        // Nack every possibly unacked sequence that we do not have, even if we have as many messages as the server
        // counts as unacked. Suppose that message A was lost, and another client acked our message B. The server counts
        // only A and we count only B, so the counts match although A is missing.
        if is_current && !has_nacked {
            let positions = ack_floor + 1..=info.delivered.stream_sequence;
            let absent = positions.filter(|at| !self.released.contains(at) && !self.held_back.contains_key(at));
            let nacks: Vec<Receipt> = absent.take(MAX_NACKS).map(|at| last.for_position(at)).collect();
            if !nacks.is_empty() {
                return Recovery::Nack(nacks);
            }
        }

        let local_count = self.released.range(ack_floor + 1..).count() + self.held_back.range(ack_floor + 1..).count();
        let missing = Missing {
            ack_floor,
            count: info.num_ack_pending.saturating_sub(local_count),
        };
        if is_current && (missing.count == 0 || self.skipped == Some(missing)) {
            self.state = State::InOrder;
        } else if waited > self.max_wait {
            self.state = State::InOrder;
            self.skipped = Some(missing);
            self.is_overtaking = true;
        }
        Recovery::Continue
    }

    /// Returns the next messages in stream order, or nothing while earlier deliveries may still be missing.
    pub(crate) fn release(&mut self, limit: FetchLimit) -> Vec<Fetched<Receipt>> {
        let mut messages = Vec::new();
        let mut bytes = 0;
        while let (State::InOrder, Some(next)) = (self.state, self.held_back.first_entry()) {
            bytes += next.get().message.size();
            if messages.len() == limit.messages || (bytes > limit.bytes && !messages.is_empty()) {
                break;
            }
            self.released.insert(*next.key());
            let mut fetched = next.remove();
            fetched.is_out_of_order = !fetched.is_control && mem::take(&mut self.is_overtaking);
            messages.push(fetched);
        }
        messages
    }

    /// Stops counting these messages as unacked. Call this before sending the acks.
    ///
    /// We detect a lost message when the server counts more unacked messages than we do. If we still counted a message
    /// whose ack the server has received, the two counts could match despite a loss.
    pub(crate) fn acknowledged(&mut self, receipts: &[&Receipt]) {
        for receipt in receipts {
            self.released.remove(&receipt.position);
        }
    }

    pub(crate) fn nacked(&mut self, receipt: &Receipt) {
        self.released.remove(&receipt.position);
        self.record_gap();
    }

    pub(crate) fn take_held_back(&mut self) -> Vec<Receipt> {
        self.record_gap();
        mem::take(&mut self.held_back)
            .into_values()
            .map(|fetched| fetched.receipt)
            .collect()
    }
}
