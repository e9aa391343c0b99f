//! [`Skips`]: leaves stored messages that this consumer cannot run to the other consumers of its group.
//!
//! To *skip* a message is to move it to a lane whose name has this consumer's signature. We take nothing from such a
//! lane, apart from a sample each minute. There are two reasons to skip:
//!
//! - The message came from another broker source.
//! - The message matches no route, as happens during a rolling deployment.
//!
//! A skipped message uses no attempt, and waits for a consumer that can run it, however long that takes.

use std::time::Duration;

use inbox_core::for_consumers::queue::{Notes, Owner};
use inbox_core::store::internal::{LogThrottle, cut_text};
use inbox_core::{AfterUpdate, Error, Message, Update, to_ticks};

use crate::broker::publisher::looks_enqueued;
use crate::engine::job::{Job, log};
use crate::engine::options::unrouted::no_route_error;
use crate::engine::options::{Options, Sources, Until, WaitMode};
use crate::engine::parts::Parts;

/// The minimum interval between warnings about skipped messages.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How long a message rests after so many kinds of consumer have skipped it that its lane forgets them. They would
/// otherwise pass it around without a break.
const FORGOTTEN_SKIPS_DELAY: Duration = Duration::from_secs(15);

pub(super) enum Skip {
    /// Return the message to the store with this update. It is overdue if it has waited too long for another consumer.
    Move { update: Update, is_overdue: bool },
    /// There is no other consumer to wait for, so the message fails with this error.
    Fail(Error),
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
            Some(cut_text(&unknown_type(options, job)?).into_owned())
        };

        // The lease began now, by the store's clock.
        let expiry = to_ticks(job.pending.available_at?, Duration::from_secs(1));
        let now = expiry.saturating_sub_unsigned(options.lease.as_secs());
        let skipped_at = notes.skipped_at.unwrap_or(now).min(now);
        let waited = Duration::from_secs(now.abs_diff(skipped_at));
        let mut lane = job.pending.read_lane().without_tenant();
        let is_backlog = matches!(lane.owner, Owner::Route(_));
        // A consumer that stops when it is drained never runs long enough to reach the threshold.
        let is_overdue = waited >= lane.skip_grace() || options.until == Until::Drained;
        if let Some(facts) = &unknown_type {
            if options.wait_mode == WaitMode::Immediate {
                return Some(Skip::Fail(no_route_error(facts)));
            }
            if is_overdue && self.type_warnings.allows(WARNING_INTERVAL) {
                warn_unknown_type(job, facts);
            }
        } else if is_overdue && self.source_warnings.allows(WARNING_INTERVAL) {
            warn_other_source(job, source.map_or("", String::as_str));
        }

        let shard = &parts.shards[job.shard];
        parts.counts.skipped_stored(job);
        if let Some(source) = source.filter(|_| !is_backlog) {
            lane.owner = Owner::source(source);
        } else if notes.tenant.is_some() && !is_backlog {
            lane.owner = Owner::Tenants;
        }
        let mut update = shard.leases.release_of(job.message().lease());
        if !lane.skip(&parts.signature) {
            update.then = AfterUpdate::Due(FORGOTTEN_SKIPS_DELAY);
        }
        let mut notes = notes.clone();
        // Keep the finding of the source's own consumer, unless we show that the route has been deployed since.
        let lacks_route = |_: &String| {
            options
                .unrouted
                .as_ref()
                .is_some_and(|ours| ours.describe.0(job.message()).is_some())
        };
        notes.unrouted = unknown_type.or_else(|| notes.unrouted.take().filter(lacks_route));
        notes.skipped_at = Some(skipped_at);
        let update = update.lane(lane.to_string()).notes(notes.to_json());
        Some(Skip::Move { update, is_overdue })
    }
}

/// Describes a stored message that must wait because it matches no route. Returns `None` for any other message.
fn unknown_type(options: &Options, job: &Job) -> Option<String> {
    let (unrouted, message) = (options.unrouted.as_ref()?, job.message());
    if is_enqueued(options, message) {
        return unrouted.describe.0(message);
    }
    // A message that has failed or has been throttled probably had a route that has since been removed.
    let had_route = !job.pending.error.is_empty() || matches!(job.pending.read_lane().owner, Owner::Route(_));
    if had_route && unrouted.drops(message) {
        warn_ignored(job);
    }
    // Waiting would hold the key for good, which the application has asked us not to do.
    (unrouted.describe_if_new(message)).filter(|_| !job.dead_letter_releases_key())
}

pub(super) fn is_enqueued(options: &Options, message: &Message) -> bool {
    options.sources == Sources::Store || looks_enqueued(message)
}

fn warn_unknown_type(job: &Job, facts: &str) {
    log::warn!(
        job,
        code = "message_type_unknown",
        message_type = facts,
        help = "This is expected during a deployment or after a rollback. Otherwise, deploy a handler for \
                `message_type`, or discard the messages. Later messages with the same ordering key wait too. Logged at \
                most once a minute. See docs/src/runbooks/stuck-key.md.",
        "a stored message waits for an instance that has a handler for its type; it is delayed, not lost"
    );
}

fn warn_other_source(job: &Job, source: &str) {
    log::warn!(
        job,
        code = "source_not_consumed",
        source,
        help = "Check that a consumer of `source` runs in this group, and keeps up. If the source was renamed or \
                removed, pass `source` to `Consumer::adopt_source`. Logged at most once a minute. See \
                docs/src/runbooks/stuck-key.md.",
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
