//! [`ReusedIds`]: detects a producer using the same id for different messages.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_core::for_consumers::meter;
use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Error, Message, MessageId};
use parking_lot::Mutex;

use crate::engine::job::log::WarningBudget;
use crate::engine::job::{Job, Origin, PayloadMatch, Progress};
use crate::engine::options::Comparison;

/// The strings that Java, JavaScript and Python produce when they format a missing id.
const PLACEHOLDERS: [&str; 3] = ["null", "undefined", "None"];

/// Detects reused ids by comparing a duplicate's payload hash (its fingerprint) with the hash stored for that id.
///
/// Each shard has its own instance, because one shard's table may lack the `fingerprint` column.
pub(crate) struct ReusedIds {
    setting: Comparison,
    keeps_dead_letters: bool,
    stores_fingerprints: AtomicBool,
    warnings: Mutex<WarningBudget>,
}

impl ReusedIds {
    pub(crate) fn new(setting: Comparison, keeps_dead_letters: bool) -> Self {
        Self {
            setting,
            keeps_dead_letters,
            stores_fingerprints: AtomicBool::new(true),
            warnings: Mutex::new(WarningBudget::new()),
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

    /// Returns what to do if `message` has the id of an earlier message but a different payload.
    pub(crate) fn comparison(&self, message: &Message) -> Comparison {
        match self.setting {
            _ if !self.stores_fingerprints.load(Ordering::Relaxed) => Comparison::Off,
            Comparison::Warn if self.keeps_dead_letters && has_placeholder_id(message) => Comparison::DeadLetter,
            setting => setting,
        }
    }

    /// Returns whether an earlier delivery of this message may be recorded under a different id.
    ///
    /// If a producer reuses an id for a different payload, we may dead-letter the second message. The dead letter gets
    /// a *collision id*, which is derived from the reused id and the payload.
    pub(crate) fn may_have_collision_id(&self, job: &Job) -> bool {
        job.origin != Origin::Store && self.comparison(job.message()) == Comparison::DeadLetter
    }

    /// Warns if a message that we skipped as a duplicate looks like a different message with a reused id.
    ///
    /// Call this only after the transaction ends. The earlier message with that id may be in the same batch, and until
    /// that batch commits, the skip is not final.
    pub(crate) fn check_skipped(&self, job: &Job) {
        let group = &job.pending.group;
        let message = job.message();
        match job.progress {
            Progress::Duplicate(PayloadMatch::Different) => {
                meter::differing_duplicate(group);
                if self.warnings.lock().try_acquire() {
                    tracing::warn!(
                        code = "duplicate_payload_differs",
                        %group, id = message.original_id, subject = message.subject, origin = message.origin,
                        help = "Compare the two messages with this `id` at the producer. If they are different events, \
                                have this one resent with a new id; `compare_payloads` keeps future ones as dead \
                                letters. Otherwise, nothing is lost, and `ignore_payloads` turns this check off. See \
                                docs/src/runbooks/differing-duplicates.md.",
                        "skipped a message with a known id but a different payload; unless it is a duplicate, its \
                         effect is missing"
                    );
                }
            }
            Progress::Duplicate(PayloadMatch::NotCompared)
                if has_placeholder_id(message) && self.warnings.lock().try_acquire() =>
            {
                tracing::warn!(
                    code = "duplicate_placeholder_id",
                    %group, id = message.original_id, subject = message.subject, origin = message.origin,
                    help = "Have the producer set unique ids. Check your data for this message's effect; if it is \
                            missing, have the message resent with a new id. `origin` locates it in the broker. See \
                            docs/src/runbooks/differing-duplicates.md.",
                    "skipped a message as a duplicate, but its id is a placeholder like `null`; its effect is probably \
                     missing"
                );
            }
            _ => {}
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
