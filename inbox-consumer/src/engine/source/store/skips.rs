//! [`Skips`]: leaves stored messages that this consumer cannot run to the other consumers of its group.
//!
//! To *skip* a message is to move it to a lane whose name has this consumer's signature. We take nothing from such a
//! lane, apart from a [sample](crate::engine::parts::known_lanes). There are two reasons to skip:
//!
//! - The message came from another broker source. It waits for a consumer of that source, however long that takes.
//! - An enqueued message matches no route, as happens during a rolling deployment. It becomes a dead letter if no
//!   instance has run it for an hour, and a [probe](inbox_core::for_consumers::queue::Lane::set_probe) shows that none
//!   is working through its lane.
//!
//! A message from our own source that matches no route is not skipped. With `ignore_unknown`, it counts as processed.

use std::time::Duration;

use inbox_core::for_consumers::queue::{Notes, Owner};
use inbox_core::store::internal::cut_text;
use inbox_core::{AfterUpdate, Error, Message, Update, to_ticks};

use crate::broker::publisher::looks_enqueued;
use crate::engine::job::{Job, log};
use crate::engine::options::{Options, Sources, Until, WaitMode};
use crate::engine::outage::LogThrottle;
use crate::engine::parts::Parts;

const UNKNOWN_TYPE_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// We warn once a skipped message has waited this long. This is also the minimum interval between those warnings.
const WARN_THRESHOLD: Duration = Duration::from_secs(60);

/// How long a message rests after so many kinds of consumer have skipped it that its lane forgets them. They would
/// otherwise pass it around without a break.
const FORGOTTEN_SKIPS_DELAY: Duration = Duration::from_secs(15);

pub(super) enum Skip {
    /// Return the message to the store with this update.
    Move(Update),
    /// The message has waited too long, and fails with this error.
    Expired(Error),
}

#[derive(Default)]
pub(super) struct Skips {
    source_warnings: LogThrottle,
    type_warnings: LogThrottle,
}

impl Skips {
    /// Returns what to do with a dequeued job that this consumer cannot run, or `None` if it can run the job.
    pub(super) fn check(&self, parts: &Parts, job: &Job, notes: &Notes) -> Option<Skip> {
        let options = &parts.options;
        let is_ours = |source: &&String| {
            options.adopted.includes(source) || parts.broker.source_of(job.message()).as_ref() == Some(*source)
        };
        let source = notes.source.as_ref().filter(|source| !is_ours(source));
        let unknown_type = if source.is_some() {
            None
        } else {
            Some(unknown_type(options, job)?)
        };

        // The lease began now, by the store's clock.
        let expiry = to_ticks(job.pending.available_at?, Duration::from_secs(1));
        let now = expiry.saturating_sub_unsigned(options.lease.as_secs());
        let skipped_at = notes.skipped_at.unwrap_or(now).min(now);
        let waited = Duration::from_secs(now.abs_diff(skipped_at));
        let mut lane = job.pending.read_lane();
        let is_backlog = matches!(lane.owner, Owner::Route(_));
        let warn_after = if is_backlog {
            UNKNOWN_TYPE_TIMEOUT
        } else {
            WARN_THRESHOLD
        };
        // A consumer that stops when it is drained never runs long enough to reach the threshold.
        let is_overdue = waited >= warn_after || options.until == Until::Drained;
        // A backlog shows that some consumer has had the route, and its limit may be why the job waits.
        let is_expiring = unknown_type.is_some() && !is_backlog && waited >= UNKNOWN_TYPE_TIMEOUT;
        let shard = &parts.shards[job.shard];
        if let Some(problem) = unknown_type {
            if options.wait_mode == WaitMode::Immediate || is_expiring && shard.lanes.lock().is_unserved(&lane) {
                let text = format!("{problem}; add one and retry it, or ignore its type with `Routes::ignore`");
                return Some(Skip::Expired(Error::poison(text)));
            }
            if is_overdue && self.type_warnings.allows(WARN_THRESHOLD) {
                warn_unknown_type(job, &problem);
            }
        } else if is_overdue && self.source_warnings.allows(WARN_THRESHOLD) {
            warn_other_source(job, source.map_or("", String::as_str));
        }

        shard.lanes.lock().end_sample(&lane);
        parts.counts.skipped_stored(job);
        if let Some(source) = source.filter(|_| !is_backlog) {
            lane.owner = Owner::source(source);
        }
        let is_sample = lane.is_skipped_by(&parts.signature);
        lane.set_probe(false);
        let mut update = shard.leases.release_of(job.message().lease());
        if !lane.skip(&parts.signature) {
            update.then = AfterUpdate::Due(FORGOTTEN_SKIPS_DELAY);
        }
        lane.set_probe(is_sample && is_expiring);
        let notes = Notes {
            skipped_at: Some(skipped_at),
            ..notes.clone()
        };
        Some(Skip::Move(
            update.lane(lane.without_tenant().to_string()).notes(notes.to_json()),
        ))
    }
}

/// Describes an enqueued message that matches no route. Returns `None` for any other message.
fn unknown_type(options: &Options, job: &Job) -> Option<String> {
    let (describe, message) = (options.unknown_type.as_ref()?, job.message());
    if is_enqueued(options, message) {
        let facts = describe.0(message)?;
        return Some(format!(
            "no route matches this enqueued message with {}",
            cut_text(&facts)
        ));
    }
    // A message that has failed or has been throttled probably had a route that has since been removed.
    let had_route = !job.pending.error.is_empty() || matches!(job.pending.read_lane().owner, Owner::Route(_));
    let is_dropped = || options.drops_unknown.as_ref().is_some_and(|drops| drops.0(message));
    if had_route && is_dropped() && describe.0(message).is_some() {
        warn_ignored(job);
    }
    None
}

pub(super) fn is_enqueued(options: &Options, message: &Message) -> bool {
    options.sources == Sources::Store || looks_enqueued(message)
}

fn warn_unknown_type(job: &Job, problem: &str) {
    log::warn!(
        job,
        code = "enqueued_type_unknown",
        reason = problem,
        help = "This is expected during a rolling deployment. Otherwise, deploy a handler for the type in `reason`. \
                After about an hour, the job becomes a dead letter, which you can retry. A job that was waiting for a \
                route's limit keeps waiting instead.",
        "this consumer has no handler for a background job's type; the job waits for an instance that has one"
    );
}

fn warn_other_source(job: &Job, source: &str) {
    log::warn!(
        job,
        code = "source_not_consumed",
        source,
        help = "Check that a consumer of `source` runs in this group, and keeps up. If the source was renamed or \
                removed, pass `source` to `Consumer::adopt_source`. Logged at most once a minute.",
        "a stored message waits for a consumer of the topic, stream or queue that it came from; it is delayed, not lost"
    );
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
