//! [`ReusedIds`]: detects a producer using the same id for different messages.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::store::internal::LogThrottle;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Error, Message, MessageId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::engine::job::{Job, PayloadMatch, Progress, log};
use crate::engine::options::{Comparison, Options};

/// The strings that Java, JavaScript and Python produce when they format a missing id.
const PLACEHOLDERS: [&str; 3] = ["null", "undefined", "None"];

/// Detects reused ids by comparing a duplicate's payload hash (its fingerprint) with the hash stored for that id.
///
/// Each shard has its own instance, because one shard's table may lack the `fingerprint` column.
pub(crate) struct ReusedIds {
    setting: Comparison,
    /// Whether this consumer can store dead letters under collision ids.
    stores_collisions: bool,
    stores_fingerprints: AtomicBool,
    lookups: Mutex<Lookups>,
    warnings: LogThrottle,
}

/// For how long each batch must start with a lookup of its messages' [collision ids](crate::engine::job::collision_id).
///
/// The lookup is needed while a dead letter can outlive the record of the message whose id it reused.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Lookups {
    /// The store cannot redate records.
    Always,
    /// An earlier version may have stored such dead letters without redating the records.
    Until(Instant),
    Never,
}

impl ReusedIds {
    pub(crate) fn new(options: &Options, keeps_dead_letters: bool) -> Self {
        Self {
            setting: options.comparison.clone(),
            stores_collisions: options.compares_payloads() && keeps_dead_letters,
            stores_fingerprints: AtomicBool::new(true),
            lookups: Mutex::new(Lookups::Always),
            warnings: LogThrottle::new(log::WARNINGS_PER_INTERVAL),
        }
    }

    /// Stops storing and comparing payload hashes. Called when the store rejects a write to the `fingerprint` column.
    pub(crate) fn disable_fingerprints(&self, group: &ConsumerGroup, rejection: &Error) {
        self.stores_fingerprints.store(false, Ordering::Relaxed);
        tracing::warn!(
            code = "fingerprints_disabled",
            %group, error = rejection.details(),
            help = "`error` is the database's reason. Add the `fingerprint` column to the inbox's table, or grant \
                    access to it, and restart. Ordinary duplicates are still skipped. If producers never reuse ids, \
                    the developers can call `Consumer::ignore_payloads` instead.",
            "cannot store payload hashes, so a different message that reuses an id is skipped as a duplicate without \
             warning"
        );
    }

    pub(crate) fn comparison(&self) -> &Comparison {
        if self.stores_fingerprints.load(Ordering::Relaxed) {
            &self.setting
        } else {
            &Comparison::Off
        }
    }

    pub(crate) fn set_lookups(&self, lookups: Lookups) {
        *self.lookups.lock() = lookups;
    }

    /// Returns whether a batch from the broker must start with [a lookup](Lookups).
    pub(crate) fn looks_up_collisions(&self) -> bool {
        let is_due = || match *self.lookups.lock() {
            Lookups::Always => true,
            Lookups::Until(end) => Instant::now() < end,
            Lookups::Never => false,
        };
        self.stores_collisions && *self.comparison() != Comparison::Off && is_due()
    }

    /// Returns whether the lookup must also find the dead letters that this version stores.
    pub(crate) fn always_looks_up(&self) -> bool {
        matches!(*self.lookups.lock(), Lookups::Always)
    }

    /// Warns if a message that we skipped without comparing its payload looks like a different message.
    ///
    /// Call this only after the transaction ends. The earlier message with that id may be in the same batch, and until
    /// that batch commits, the skip is not final.
    pub(crate) fn check_skipped(&self, job: &Job) {
        let group = &job.pending.group;
        let message = job.message();
        if matches!(job.progress, Progress::Duplicate(PayloadMatch::NotCompared))
            && has_placeholder_id(message)
            && self.warnings.allows(log::WARNING_INTERVAL)
        {
            tracing::warn!(
                code = "duplicate_placeholder_id",
                %group, id = message.original_id, subject = message.subject, origin = message.origin,
                help = "Have the producer set unique ids. Check your data for this message's effect; if it is missing, \
                        have the message resent with a new id. `origin` locates it in the broker. See \
                        docs/src/runbooks/dead-letters.md.",
                "skipped a message as a duplicate, but its id is a placeholder like `null`; its effect is probably \
                 missing"
            );
        }
    }
}

/// Returns whether the producer sent a placeholder such as `null` instead of an id.
///
/// We still use the placeholder as the id, because earlier releases recorded such messages under it. With any other id,
/// a redelivery would look new and be processed again.
fn has_placeholder_id(message: &Message) -> bool {
    // An id from `IdSource::from_fn` comes without its original text. To recognize it, we compare it with the ids that
    // the placeholders hash to.
    static IDS: LazyLock<[Option<MessageId>; 3]> = LazyLock::new(|| PLACEHOLDERS.map(|text| MessageId::new(text).ok()));
    let text = message.original_id.as_str();
    // The nil UUID is normally rejected as an id. CloudEvents are the exception, so it can still occur here.
    let is_nil = Uuid::try_parse(text).is_ok_and(|uuid| uuid.is_nil());
    is_nil || PLACEHOLDERS.contains(&text) || IDS.contains(&Some(message.id))
}
