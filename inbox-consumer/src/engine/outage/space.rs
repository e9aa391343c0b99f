//! [`SpaceMonitor`]: guesses whether an out-of-space error means that the store is full, or that one message needs too
//! much space.
//!
//! If other handlers commit while one message keeps failing, we assume that this message is too large. The guess can be
//! wrong, because those handlers may have written nothing. It therefore affects only warnings, readiness and how many
//! messages start. Running out of space never uses up an attempt.

use std::time::Duration;

use foldhash::HashMap;
use inbox_core::for_consumers::meter;
use inbox_core::store::internal::{LogThrottle, cut_text};
use inbox_core::{Error, MessageId, PendingMessage};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::Span;

use super::{EffectSnapshot, OUTAGE_THRESHOLD};

const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// We stop reporting a lack of space after this long without an out-of-space error. Affected messages retry more often
/// than this, so a silence this long means that they were processed elsewhere or discarded.
const SHORTAGE_TTL: Duration = Duration::from_secs(90);

/// How often we warn about each message that seems too large. Warnings about different messages are at least
/// [`MIN_MESSAGE_WARNING_GAP`] apart.
const PER_MESSAGE_WARNING_INTERVAL: Duration = Duration::from_secs(5 * 60);
const MIN_MESSAGE_WARNING_GAP: Duration = Duration::from_secs(1);

/// When this many messages are tracked, we evict those that have not failed for [`MESSAGE_TTL`].
const MAX_TRACKED_MESSAGES: usize = 10_000;
const MESSAGE_TTL: Duration = Duration::from_secs(15 * 60);

/// How many new messages may start right away while others wait in memory for free space. After that, one more may
/// start per [`PROBE_INTERVAL`].
///
/// Only a new message can show whether the store works for other messages. We limit them because each may do its
/// pre-transaction work and then be unable to store the result too.
const PROBE_BURST: u32 = 8;
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct SpaceMonitor {
    shortage: Mutex<Option<Shortage>>,
    /// Out-of-space failures by message. Kept here instead of in the job, because most messages return to the store
    /// between tries.
    failures: Mutex<HashMap<MessageId, Failures>>,
    alert: Mutex<Option<Alert>>,
    warnings: LogThrottle,
    message_warnings: LogThrottle,
}

/// The failures of one message.
struct Failures {
    last: Instant,
    /// Whether another message's effects committed between two of this message's failures.
    seems_too_large: bool,
    warned_at: Option<Instant>,
}

/// Reports an outage in the metrics while a message keeps running out of space and seems too large for the store.
/// Commits of other messages do not end the alert.
struct Alert {
    last_failure: Instant,
    _gauge: meter::Outage,
}

/// The out-of-space failures since a handler's effects last committed.
struct Shortage {
    started_at: Instant,
    last_failure: Instant,
    affected: Affected,
    probes_admitted: u32,
    _gauge: meter::Outage,
}

/// How many distinct messages have run out of space since a handler last committed. Messages that already seem too
/// large for the store are not counted.
///
/// Only `Several` suggests a full store, because a single message may just be too large.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Affected {
    None,
    One(MessageId),
    Several,
}

impl SpaceMonitor {
    /// Records that a transaction containing only this message ran out of space.
    pub(crate) fn record_out_of_space(&self, pending: &PendingMessage, snapshot: EffectSnapshot) {
        let id = pending.message.id;
        self.record_failure(id, snapshot);
        let seems_too_large = self.seems_too_large(id);
        if seems_too_large {
            *self.alert.lock() = Some(Alert {
                last_failure: Instant::now(),
                _gauge: meter::store_outage(&pending.group),
            });
        }

        let mut shortage = self.shortage.lock();
        let shortage = shortage.get_or_insert_with(|| Shortage {
            started_at: Instant::now(),
            last_failure: Instant::now(),
            affected: Affected::None,
            probes_admitted: 0,
            _gauge: meter::store_outage(&pending.group),
        });
        shortage.last_failure = Instant::now();
        shortage.affected = match shortage.affected {
            known if seems_too_large || known == Affected::One(id) => known,
            Affected::None => Affected::One(id),
            _ => Affected::Several,
        };
    }

    fn seems_too_large(&self, id: MessageId) -> bool {
        self.failures
            .lock()
            .get(&id)
            .is_some_and(|failures| failures.seems_too_large)
    }

    fn record_failure(&self, id: MessageId, snapshot: EffectSnapshot) {
        let now = Instant::now();
        let mut tracked = self.failures.lock();
        let Some(failures) = tracked.get_mut(&id) else {
            if tracked.len() == MAX_TRACKED_MESSAGES {
                tracked.retain(|_, failures| now < failures.last + MESSAGE_TTL);
            }
            if tracked.len() < MAX_TRACKED_MESSAGES {
                let first = Failures {
                    last: now,
                    seems_too_large: false,
                    warned_at: None,
                };
                tracked.insert(id, first);
            }
            return;
        };
        let others_committed = snapshot.has_effect_after(failures.last);
        failures.last = now;
        failures.seems_too_large |= others_committed;
    }

    pub(crate) fn warn(&self, pending: &PendingMessage, span: &Span, error: &Error) {
        let PendingMessage { group, message, .. } = pending;
        let id = &*cut_text(&message.original_id);
        let subject = &*cut_text(&message.subject);
        if self.allows_message_warning(message.id) {
            tracing::warn!(
                parent: span,
                code = "store_full_for_message",
                %group, id, subject, error = error.details(),
                help = "Free disk or temporary space; the message is kept and retried without using attempts. Only if \
                        it needs too much and you can do without its effect, run `inbox pause`, wait a minute, then \
                        run `inbox pending discard ID` and `inbox resume`, each with `--group GROUP`.",
                "the database is out of space for this message, although others commit; it waits, and blocks its \
                 ordering key"
            );
        } else if self.warnings.allows(WARNING_INTERVAL) {
            tracing::warn!(
                parent: span,
                code = "store_full",
                %group, id, subject, error = error.details(),
                help = "Free disk space on the database server; processing then resumes by itself. Do not restart this \
                        process meanwhile: it would repeat work that handlers did before their transaction, such as \
                        calls to other services.",
                "the database is out of space; messages wait until space is freed, without using up their attempts"
            );
        }
    }

    /// Returns whether to warn now that this message seems too large. If so, records the warning.
    fn allows_message_warning(&self, id: MessageId) -> bool {
        let mut tracked = self.failures.lock();
        let Some(failures) = tracked.get_mut(&id).filter(|failures| failures.seems_too_large) else {
            return false;
        };
        let is_due = failures
            .warned_at
            .is_none_or(|time| time.elapsed() >= PER_MESSAGE_WARNING_INTERVAL);
        let is_allowed = is_due && self.message_warnings.allows(MIN_MESSAGE_WARNING_GAP);
        if is_allowed {
            failures.warned_at = Some(Instant::now());
        }
        is_allowed
    }

    /// Returns whether to start one more message, to test whether the store has space for other messages. `waiting` is
    /// a message that ran out of space and waits in memory.
    ///
    /// These tests are rate limited, unless `waiting` seems too large or a handler has committed since the last
    /// failure.
    pub(crate) fn try_admit_probe(&self, waiting: MessageId) -> bool {
        if self.seems_too_large(waiting) {
            return true;
        }
        let mut shortage = self.shortage.lock();
        let Some(shortage) = &mut *shortage else { return true };
        let intervals = (shortage.probes_admitted + 1).saturating_sub(PROBE_BURST);
        let is_due = shortage.started_at.elapsed() >= PROBE_INTERVAL * intervals;
        shortage.probes_admitted += u32::from(is_due);
        is_due
    }

    pub(crate) fn record_success(&self) {
        *self.shortage.lock() = None;
    }

    /// Returns whether the store seems to be full. Also stops reporting a lack of space if no message has failed for
    /// [`SHORTAGE_TTL`].
    pub(super) fn is_exhausted(&self) -> bool {
        self.alert
            .lock()
            .take_if(|alert| alert.last_failure.elapsed() >= SHORTAGE_TTL);
        let mut shortage = self.shortage.lock();
        shortage.take_if(|shortage| shortage.last_failure.elapsed() >= SHORTAGE_TTL);
        shortage.as_ref().is_some_and(|shortage| {
            shortage.affected == Affected::Several && shortage.started_at.elapsed() >= OUTAGE_THRESHOLD
        })
    }
}
