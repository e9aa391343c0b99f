//! [`Space`]: tells a store that has no space for any effect from a message that needs too much.

use std::time::Duration;

use foldhash::HashMap;
use inbox_core::for_consumers::meter;
use inbox_core::{Error, MessageId, PendingMessage};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::Span;

use super::{Evidence, LogInterval, OVERDUE};

const WARNINGS: Duration = Duration::from_secs(30);

/// Messages try again sooner. So after this time without a failure, others have processed or discarded them.
const MEMORY: Duration = Duration::from_secs(90);

/// So many of a message's own failures use an attempt. A disk that is filling up still has room for some effects.
const OWN_FAILURES_PER_ATTEMPT: u32 = 5;

/// Beyond this many messages, those are forgotten that have not failed for a long time.
const MOST_MESSAGES: usize = 10_000;
const MEMORY_OF_A_MESSAGE: Duration = Duration::from_secs(15 * 60);

/// In a shortage, so many further messages begin at once, and then one per interval. The results of their steps may find no
/// space either, but only they can show that the store works.
const FURTHER_AT_ONCE: u32 = 8;
const FURTHER_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct Space {
    shortage: Mutex<Option<Shortage>>,
    /// They outlast the jobs, because most messages wait in the store.
    failures: Mutex<HashMap<MessageId, Failures>>,
    warnings: LogInterval,
}

/// What a lack of space costs a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cost {
    Wait,
    Attempt,
}

/// The failures of one message.
struct Failures {
    last: Instant,
    /// A failure is the message's own if another effect has committed since its previous one.
    own: u32,
}

/// The failures since the last effect that was stored.
struct Shortage {
    began: Instant,
    last_failure: Instant,
    affected: Affected,
    further_messages: u32,
    _gauge: meter::Outage,
}

/// The messages of a shortage that have no failure of their own. A single one may still be too large.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Affected {
    None,
    One(MessageId),
    Several,
}

impl Space {
    /// Notes that a transaction with only this message has found no space.
    pub(crate) fn was_lacking(&self, pending: &PendingMessage, evidence: Evidence) -> Cost {
        let id = pending.message.id;
        let cost = self.count_failure(id, evidence);
        let is_too_large = self.is_too_large(id);

        let mut shortage = self.shortage.lock();
        let shortage = shortage.get_or_insert_with(|| Shortage {
            began: Instant::now(),
            last_failure: Instant::now(),
            affected: Affected::None,
            further_messages: 0,
            _gauge: meter::store_outage(&pending.group),
        });
        shortage.last_failure = Instant::now();
        shortage.affected = match shortage.affected {
            known if is_too_large || known == Affected::One(id) => known,
            Affected::None => Affected::One(id),
            _ => Affected::Several,
        };
        cost
    }

    fn is_too_large(&self, id: MessageId) -> bool {
        self.failures.lock().get(&id).is_some_and(|failures| failures.own > 0)
    }

    fn count_failure(&self, id: MessageId, evidence: Evidence) -> Cost {
        let now = Instant::now();
        let mut all = self.failures.lock();
        let Some(failures) = all.get_mut(&id) else {
            if all.len() == MOST_MESSAGES {
                all.retain(|_, failures| now < failures.last + MEMORY_OF_A_MESSAGE);
            }
            if all.len() < MOST_MESSAGES {
                all.insert(id, Failures { last: now, own: 0 });
            }
            return Cost::Wait;
        };
        let is_own = evidence.has_effect_after(failures.last);
        failures.last = now;
        failures.own += u32::from(is_own);
        if is_own && failures.own % OWN_FAILURES_PER_ATTEMPT == 0 {
            Cost::Attempt
        } else {
            Cost::Wait
        }
    }

    pub(crate) fn warn(&self, span: &Span, error: &Error) {
        if self.warnings.allows(WARNINGS) {
            tracing::warn!(
                parent: span,
                error = error.details(),
                "the store is out of space; messages wait until you free some, and use attempts only while others commit"
            );
        }
    }

    /// Returns whether another message may begin in the place of one that waits in the process, and counts it.
    pub(crate) fn admit_another(&self, waiting: MessageId) -> bool {
        if self.is_too_large(waiting) {
            return true;
        }
        let mut shortage = self.shortage.lock();
        let Some(shortage) = &mut *shortage else { return true };
        let intervals = (shortage.further_messages + 1).saturating_sub(FURTHER_AT_ONCE);
        let is_due = shortage.began.elapsed() >= FURTHER_INTERVAL * intervals;
        shortage.further_messages += u32::from(is_due);
        is_due
    }

    pub(crate) fn was_enough(&self) {
        *self.shortage.lock() = None;
    }

    pub(super) fn is_exhausted(&self) -> bool {
        let mut shortage = self.shortage.lock();
        shortage.take_if(|shortage| shortage.last_failure.elapsed() >= MEMORY);
        shortage
            .as_ref()
            .is_some_and(|shortage| shortage.affected == Affected::Several && shortage.began.elapsed() >= OVERDUE)
    }
}
