//! Stored messages that match no route.
//!
//! During a rolling deployment, a new instance can enqueue a new message type while old instances are still dequeuing.
//! We return such a message to the store without using an attempt, and dead-letter it only if no instance has
//! recognized its type for an hour.
//!
//! This grace period applies only to enqueued messages, not to stored messages that came from a broker. With
//! `ignore_unknown`, those are skipped if no route matches. We warn if such a message has failed before, because it
//! then probably had a route that has since been removed.

use std::collections::VecDeque;
use std::time::Duration;

use inbox_core::store::internal::cut_text;
use inbox_core::{Error, Message, MessageId, RetryPolicy};
use tokio::time::Instant;

use crate::broker::publisher::looks_enqueued;
use crate::engine::job::{Job, Task, log};
use crate::engine::options::{Options, Sources, Until};
use crate::engine::outage::LogThrottle;
use crate::stored_texts::StoredError;

const UNKNOWN_TYPE_TIMEOUT: Duration = Duration::from_secs(60 * 60);

const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(15);

/// How long we first postpone a message whose type this instance does not know. The delay is short so that the message
/// is due again by the time another instance, which may know the type, polls.
const FAST_RETRY_DELAY: Duration = Duration::from_millis(20);

/// A consumer uses [`FAST_RETRY_DELAY`] for this long after it first sees a message, and for at most
/// [`MAX_FAST_RETRIES`] messages at a time.
const FAST_RETRY_WINDOW: Duration = Duration::from_secs(5);
const MAX_FAST_RETRIES: usize = 32;

/// We warn once a message has waited this long for a route. This is also the minimum interval between those warnings.
const WARN_THRESHOLD: Duration = Duration::from_secs(60);

/// When we postpone a message of unknown type, its stored error text names the type. We do that for only this many
/// distinct types, and use a generic text for the rest. Only messages with identical text can be postponed in one
/// request, and every message could have a different type.
const MAX_NAMED_TYPES: usize = 4;

const NO_ROUTE: &str = "no route matches this enqueued message";

#[derive(Default)]
pub(super) struct UnknownTypes {
    first_seen: VecDeque<(MessageId, Instant)>,
    named: Vec<String>,
    warnings: LogThrottle,
}

impl UnknownTypes {
    /// Decides what to do with an enqueued message whose type this consumer does not know: postpone it for another
    /// consumer, or fail it if it has waited too long. Returns `None` for any other message.
    pub(super) fn task(&mut self, options: &Options, job: &Job) -> Option<Task> {
        let (describe, message) = (options.unknown_type.as_ref()?, job.message());
        if !is_enqueued(options, message) {
            let is_dropped = || options.drops_unknown.as_ref().is_some_and(|drops| drops.0(message));
            if !job.stored_error().is_routine() && is_dropped() && describe.0(message).is_some() {
                warn_ignored(job);
            }
            return None;
        }
        let problem = format!("{NO_ROUTE} with {}", cut_text(&describe.0(message)?));
        let waited = job.stored_error().time_without_route().unwrap_or_default();
        if waited >= options.wait_mode.apply(UNKNOWN_TYPE_TIMEOUT) {
            let text = format!("{problem}; add one and retry it, or ignore its type with `Routes::ignore`");
            return Some(Task::Fail(Error::poison(text)));
        }
        // A consumer that stops when it is drained never runs long enough to reach the threshold.
        let is_overdue = waited >= WARN_THRESHOLD || options.until == Until::Drained;
        if is_overdue && self.warnings.allows(WARN_THRESHOLD) {
            log::warn!(
                job,
                code = "enqueued_type_unknown",
                reason = problem,
                help = "This is expected during a rolling deployment. Otherwise, deploy a handler for the type in \
                        `reason`. After about an hour, the job fails and becomes a dead letter, which you can retry.",
                "this consumer has no handler for a background job's type; the job waits for an instance that has one"
            );
        }
        let delay = if waited.is_zero() && self.is_in_fast_retry_window(message.id) {
            FAST_RETRY_DELAY
        } else {
            (waited / 4).clamp(MIN_BACKOFF, MAX_BACKOFF)
        };
        // Add jitter. With a fixed delay, the message could always become due just before our own next poll, and would
        // never reach a consumer that knows its type.
        let delay = RetryPolicy::never().with_pauses(delay, delay).pause_after(1);
        let problem = if self.may_name_type(&problem) {
            &problem
        } else {
            NO_ROUTE
        };
        let reason = StoredError::without_route(problem, waited + delay);
        Some(Task::HandOff(Error::postpone(delay, reason)))
    }

    /// Returns whether messages of unknown type are using at least half of the [`MAX_FAST_RETRIES`].
    pub(super) fn are_frequent(&self, now: Instant) -> bool {
        let middle = self.first_seen.iter().nth_back(MAX_FAST_RETRIES / 2 - 1);
        middle.is_some_and(|(_, time)| now < *time + FAST_RETRY_WINDOW)
    }

    fn may_name_type(&mut self, problem: &String) -> bool {
        if self.named.len() < MAX_NAMED_TYPES && !self.named.contains(problem) {
            self.named.push(problem.clone());
        }
        self.named.contains(problem)
    }

    fn is_in_fast_retry_window(&mut self, id: MessageId) -> bool {
        if let Some((_, time)) = self.first_seen.iter().find(|(other, _)| *other == id) {
            return time.elapsed() < FAST_RETRY_WINDOW;
        }
        if self.first_seen.len() == MAX_FAST_RETRIES {
            if self.first_seen[0].1.elapsed() < FAST_RETRY_WINDOW {
                return false;
            }
            self.first_seen.pop_front();
        }
        self.first_seen.push_back((id, Instant::now()));
        true
    }
}

fn warn_ignored(job: &Job) {
    let message = job.message();
    tracing::warn!(
        code = "stored_message_ignored",
        group = %job.pending.group, message_id = &*cut_text(&message.original_id),
        subject = &*cut_text(&message.subject), origin = message.origin, error = &*cut_text(&job.pending.error),
        help = "The message now counts as processed; `error` is its earlier failure. If you need its effect, deploy a \
                handler for its type, delete its deduplication record with `inbox forget MESSAGE_ID --group GROUP`, \
                and have it published again.",
        "dropping a previously failed message, because no handler matches it and `ignore_unknown` is set; its effect \
         is missing"
    );
}

pub(super) fn is_enqueued(options: &Options, message: &Message) -> bool {
    options.sources == Sources::Store || looks_enqueued(message)
}
