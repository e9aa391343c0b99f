//! [`ConsumerCounts`], and [`LiveCounts`], which counts and logs what happens to messages.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use inbox_core::for_consumers::meter;
use inbox_core::store::internal::cut_text;
use inbox_core::{ConsumerGroup, Error, InFlight, Outcome, Processed};

use crate::engine::job::Job;
use crate::engine::job::log::{self, LogContext};

/// The messages that a [`Consumer`](crate::Consumer) has handled so far, by result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ConsumerCounts {
    /// Messages whose effects were committed.
    pub processed: u64,
    /// Deliveries of messages that were already processed.
    pub duplicates: u64,
    /// Deliveries that were returned to the broker because another consumer is processing the message.
    pub in_flight: u64,
    /// Failed attempts.
    pub failed: u64,
    /// Messages that became dead letters.
    pub dead: u64,
    /// Acknowledgements that the broker did not confirm. The broker may redeliver these messages.
    pub unconfirmed: u64,
    /// Messages from the store whose lease this consumer lost while working on them. Another consumer may have
    /// processed them instead. A [canceled](inbox_core::Inbox::cancel) message does not count, if the store keeps
    /// answers.
    pub lost_leases: u64,
    /// Times that the [order](crate::Consumer::in_order_of) of messages could not be kept.
    pub out_of_order: u64,
    /// Times that the store refused to save a message for later, for example because of its size. The broker keeps the
    /// message.
    pub not_stored: u64,
    /// Redeliveries that were skipped because a [checkpoint](crate::Consumer::checkpoints) (the group's saved progress)
    /// lists them as finished. They also count as `duplicates`.
    pub skipped: u64,
    /// Messages that were read from the broker again because the database had lost their commits.
    pub reread: u64,
    /// Acknowledged messages whose commits the database may have lost, for example in a restore, and that could not be
    /// read from the broker again to check. This counts log positions, such as Kafka offsets.
    pub unchecked: u64,
    /// Times that a handler [postponed](Error::postpone) a message.
    pub postponed: u64,
    /// Messages that a [failure handler](crate::Routes::or_else) completed. They also count as `processed`.
    pub handled_failures: u64,
}

/// Reads the counts of a [`Consumer`](crate::Consumer) while it runs.
#[derive(Debug, Clone, Default)]
pub struct LiveCounts(Arc<Mutex<ConsumerCounts>>);

impl LiveCounts {
    /// Returns the current counts.
    pub fn get(&self) -> ConsumerCounts {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn processed(&self, group: &ConsumerGroup, messages: u64) {
        self.add(|counts| counts.processed += messages);
        meter::processed(group, messages);
    }

    pub(crate) fn postponed(&self, job: &Job, delay: Duration) {
        self.add(|counts| counts.postponed += 1);
        meter::postponed(&job.pending.group);
        let reason = &job.pending.error;
        tracing::info!(parent: &job.span, reason, ?delay, "the handler has postponed the message");
    }

    /// Counts a stored message that we leave to another consumer.
    pub(crate) fn skipped_stored(&self, job: &Job) {
        self.add(|counts| counts.postponed += 1);
        meter::postponed(&job.pending.group);
        tracing::debug!(parent: &job.span, "leaving the message to a consumer that has its route and source");
    }

    pub(crate) fn duplicate(&self, job: &Job) {
        self.add(|counts| counts.duplicates += 1);
        meter::message::<()>(&job.pending.group, Ok(&Outcome::Duplicate(Processed::new(None, None))));
    }

    pub(crate) fn skipped(&self, job: &Job) {
        self.add(|counts| counts.skipped += 1);
        meter::skipped(&job.pending.group, 1);
        self.duplicate(job);
    }

    pub(crate) fn reread(&self, group: &ConsumerGroup, messages: u64) {
        self.add(|counts| counts.reread += messages);
        meter::reread(group, messages);
    }

    pub(crate) fn unchecked(&self, group: &ConsumerGroup, positions: u64) {
        self.add(|counts| counts.unchecked += positions);
        meter::unchecked(group, positions);
    }

    pub(crate) fn in_flight(&self, job: &Job) {
        self.add(|counts| counts.in_flight += 1);
        meter::message::<()>(&job.pending.group, Ok(&Outcome::InFlight(InFlight::new())));
    }

    pub(crate) fn failed(&self, job: &Job, error: &Error) {
        self.add(|counts| counts.failed += 1);
        meter::message::<()>(&job.pending.group, Err(error));
        log::warn!(
            job,
            code = "message_failed",
            error = error.details(),
            help = "Fix the cause in `error` if this repeats. Without a retry, the message goes to the dead letter \
                    queue or its failure handler. Uncommitted writes were rolled back, but external calls can repeat. \
                    See docs/src/runbooks/messages-fail.md.",
            "an attempt to process a message failed; it is retried unless the failure is permanent or no attempts \
             remain"
        );
    }

    /// Counts a failure that a slow attempt follows. Only a message's first such failure is logged.
    #[allow(clippy::unused_self, reason = "all events about messages are reported here")]
    pub(crate) fn slow_retry(&self, job: &Job, error: &Error, is_first: bool) {
        meter::slow_retry(&job.pending.group);
        if is_first {
            log::warn!(
                job,
                code = "slow_retries",
                error = error.details(),
                blocked_key = job.key().map(cut_text).as_deref(),
                help = "Fix the cause in `error`, and the message resumes within two hours. To retry it at once, run \
                        `inbox pending retry MESSAGE_ID --group GROUP`. Later messages with `blocked_key` wait \
                        meanwhile. Logged once per message. See docs/src/runbooks/messages-fail.md.",
                "a message keeps failing; it is retried less often for up to a day, and then becomes a dead letter"
            );
        }
    }

    pub(crate) fn count_dead(&self, job: &Job) {
        self.add(|counts| counts.dead += 1);
        meter::dead_letter(&job.pending.group);
    }

    pub(crate) fn dead(&self, job: &Job) {
        self.count_dead(job);
        log::error!(
            job,
            code = "dead_letter",
            error = job.pending.error,
            blocked_key = job.key().filter(|_| job.pending.blocks_key).map(cut_text).as_deref(),
            help = "Fix the cause in `error`, then run `inbox pending retry MESSAGE_ID --group GROUP`. If `error` says \
                    that effects may be stored, or that the message has no id or may be a copy, check your data first. \
                    Later messages with `blocked_key` wait meanwhile. See docs/src/runbooks/dead-letters.md.",
            "a message went to the dead letter queue, and will not be retried automatically"
        );
    }

    /// `error` is the error of the message's last attempt.
    pub(crate) fn handled_failure(&self, job: &Job, error: &Error) {
        self.add(|counts| counts.handled_failures += 1);
        meter::handled_failure(&job.pending.group);
        log::warn!(
            job,
            code = "failure_handled",
            error = error.details(),
            help = "`error` is the handler's error. If it is expected, do nothing. After a bug or outage, run `inbox \
                    pause --group GROUP`, fix the cause, resume the group, and have the developers undo the failure \
                    handler's effects. External calls were not rolled back. See docs/src/runbooks/messages-fail.md.",
            "a message failed permanently; its handler's writes were rolled back, its failure handler's were \
             committed, and no dead letter remains"
        );
    }

    pub(crate) fn lost_lease(&self, job: &Job) {
        self.add(|counts| counts.lost_leases += 1);
        meter::lost_leases(&job.pending.group, 1);
        log::warn!(
            job,
            code = "lease_lost",
            help = "Another instance may take the message. Check other services for duplicate calls. Look for a \
                    database outage or a frozen process at this time; code that blocks the runtime should use \
                    `spawn_blocking`.",
            "this instance lost its lease (exclusive claim) on a message and canceled the work; a rerun may repeat \
             external effects"
        );
    }

    pub(crate) fn out_of_order(&self, job: &Job, cause: Reordering) {
        self.add(|counts| counts.out_of_order += 1);
        meter::out_of_order(&job.pending.group);
        match cause {
            Reordering::Gap => log::warn!(
                job,
                code = "out_of_order_gap",
                reason = "the broker did not deliver an earlier message, or the database has lost this one",
                help = "Ask the developers to find this message's ordering key from `message_id`, and to check that \
                        key's data for stale updates. Look for a broker failover or a database restore. See \
                        docs/src/runbooks/repeated-effect.md.",
                "a message may be processed out of order, because an earlier one was not delivered or the database \
                 lost commits"
            ),
            Reordering::Redelivery => log::warn!(
                job,
                code = "out_of_order_redelivery",
                reason = "it is a redelivery, and this broker does not hold later messages back",
                help = "Deduplication still works. Ask the developers to find this message's ordering key from \
                        `message_id`, and to check that key's data for stale updates. To prevent this, use a queue \
                        that preserves order, such as SQS FIFO.",
                "a redelivered message may be processed out of order, because this broker does not hold back later \
                 messages"
            ),
            Reordering::EarlyCommit => log::warn!(
                job,
                code = "out_of_order_early_commit",
                reason = "a handler's commit has moved it to the end of its key",
                help = "Ask the developers to find this message's ordering key from `message_id`, and to check that \
                        key's data for stale updates. They must also remove the commit from the handler. See \
                        docs/src/runbooks/dead-letters.md.",
                "a message may be processed out of order, because a handler's own commit moved it behind later \
                 messages"
            ),
        }
    }

    pub(crate) fn not_stored(&self, job: &Job, error: &Error) {
        self.add(|counts| counts.not_stored += 1);
        meter::not_stored(&job.pending.group);
        log::error!(
            job,
            code = "message_not_stored",
            error = error.details(),
            help = "Raise the database limit in `error`, usually a size limit, or fix the handler's error in the \
                    `message_failed` warning. Later messages with the same ordering key wait. See \
                    docs/src/runbooks/messages-fail.md.",
            "the database refused to store a message for a later attempt; the broker still has it, so it is delayed"
        );
    }

    /// Like [`not_stored`](Self::not_stored), but for a dead letter that we then store without its payload.
    pub(crate) fn payload_dropped(&self, job: &Job, error: &Error) {
        self.add(|counts| counts.not_stored += 1);
        meter::not_stored(&job.pending.group);
        log::error!(
            job,
            code = "dead_letter_payload_dropped",
            error = error.details(),
            help = "`error` is the database's reason. Check your tables for this message's writes. Only if none were \
                    committed, run `inbox pending discard MESSAGE_ID --group GROUP` and `inbox forget MESSAGE_ID \
                    --group GROUP`, and have the producer resend it. Otherwise, see \
                    docs/src/runbooks/dead-letters.md.",
            "the database refused to store a dead letter; storing it without its payload, so it cannot be retried"
        );
    }

    pub(crate) fn unconfirmed(&self, context: &LogContext, error: &Error) {
        self.add(|counts| counts.unconfirmed += 1);
        tracing::warn!(
            parent: &context.span,
            code = "broker_ack_unconfirmed",
            group = %context.group, message_id = &*cut_text(&context.message_id), %error,
            help = "If this persists, check `error` and the connection to the broker.",
            "the broker did not confirm an ack or nack; the message may be redelivered, and is deduplicated as usual"
        );
    }

    fn add(&self, add: impl FnOnce(&mut ConsumerCounts)) {
        add(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}

/// Why a message may be processed out of order.
#[derive(Clone, Copy)]
pub(crate) enum Reordering {
    /// The broker did not deliver an earlier message, or the database lost the commit of this message.
    Gap,
    /// The message was redelivered by a broker that does not hold back later messages.
    Redelivery,
    /// A handler's own commit moved the message behind the others with its ordering key.
    EarlyCommit,
}
