//! The part of `inbox check` that warns about overdue messages and timers, such as those left behind when a consumer
//! group is renamed, and about messages that lack a consumer or a destination.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use inbox::for_consumers::queue::Owner;
use inbox::for_consumers::state::{GroupState, LimitRow, is_refusal};
use inbox::for_consumers::timers::{FIRED, Slot};
use inbox::stored_texts::CONSUMER_SCOPE;
use inbox::{ConsumerGroup, Health, Inbox, PendingFilter, PendingMessage, PendingState, Result, to_ticks};

use crate::session::{Session, Store};
use crate::text::{echo, time};

const OVERDUE_AFTER: Duration = Duration::from_hours(1);

/// The maximum number of pending messages to scan per group, oldest first. The same limit applies to its timers.
const MAX_SCANNED_ROWS: usize = 100_000;

#[derive(Clone, Copy)]
enum WorkKind {
    Messages,
    Timers,
}

impl WorkKind {
    /// Returns the time at which a stored message or timer is due. Returns `None` if it cannot be overdue, such as a
    /// message that waits for a rate limit, or a timer that has already fired.
    fn due_time(self, row: &PendingMessage) -> Option<SystemTime> {
        match self {
            // These have warnings of their own.
            Self::Messages if row.is_skipped() || lacks_destination(row) => None,
            // Every retry of a limited route is in its lane, and so are its jobs after the route has been removed.
            Self::Messages if row.is_throttled() && row.message.attempt == 0 && row.read_lane().skips.is_empty() => {
                None
            }
            Self::Messages => row.available_at,
            Self::Timers if row.message.origin == FIRED => None,
            // Timers are stored as pending messages. A timer for a fixed time keeps that time in the `published_at`
            // field, so use the earlier of the two fields.
            Self::Timers => row.available_at.into_iter().chain(row.message.published_at).min(),
        }
    }
}

/// A message or a timer that has been due for too long.
struct Overdue {
    kind: WorkKind,
    name: String,
    since: SystemTime,
}

/// Adds a warning to `health` for overdue work in each group. Never adds a fault, even if the store fails, because that
/// would change the exit code of `inbox check`, which scripts depend on.
pub(super) async fn report<S: Store>(session: &Session<S>, groups: &[ConsumerGroup], health: &mut Health) {
    for group in groups {
        let lookups = async {
            let inbox = session.inbox.for_group(group.clone())?;
            let stranded = [inbox.first_skipped().await?, first_without_destination(&inbox).await?];
            Ok((stranded, find(&session.inbox, group).await?))
        };
        let ([skipped, unpublished], found) = match lookups.await {
            Ok(results) => results,
            // The store's health check has already reported the cause.
            Err(error) if is_refusal(&error) || !health.is_healthy() => return,
            Err(error) => {
                health.warning(format!("cannot check for overdue work: {error}"), "check again");
                return;
            }
        };
        if let Some((reason, message)) = skipped.and_then(|message| Some((message.skip_reason()?, message))) {
            health.warning(
                format!(
                    "the group {group} has messages that a consumer could not run: {} waits for {reason}",
                    echo(&message.message.original_id)
                ),
                format!(
                    "unless another instance is working through them, {}; `{}` lists them",
                    reason.advice(),
                    session.suggest.in_group(group, "pending list --no-consumer")
                ),
            );
        }
        if let Some(message) = unpublished {
            health.warning(
                format!(
                    "the group {group} has messages that wait for their destination: {}",
                    message.error
                ),
                "create the topic, stream or binding, and a relay publishes them within about a minute",
            );
        }
        for Overdue { kind, name, since } in found {
            let (noun, list, if_removed) = match kind {
                WorkKind::Messages => ("message", "pending list", ""),
                WorkKind::Timers => (
                    "timer or schedule",
                    "timers",
                    "; cancel a schedule that was removed from the code",
                ),
            };
            let problem = format!(
                "the group {group} has overdue work: the {noun} {} has been due since {}",
                echo(&name),
                time(since)
            );
            let remedy = format!(
                "see `{}`, and check that a consumer or relay of this group is running and keeping up; if the group \
                 was renamed, follow \"Changing a running service\" in the guide{if_removed}",
                session.suggest.in_group(group, list)
            );
            health.warning(problem, remedy);
        }
    }
}

fn lacks_destination(row: &PendingMessage) -> bool {
    row.read_lane().owner == Owner::Destination
}

/// Returns an outbox's oldest message whose topic, stream or binding was missing.
async fn first_without_destination<S: Store>(inbox: &Inbox<S>) -> Result<Option<PendingMessage>> {
    if !inbox.group().as_str().ends_with("-outbox") || inbox.count_pending().await?.waiting == 0 {
        return Ok(None);
    }
    let mut scan = inbox.scan(&PendingFilter::new().state(PendingState::Waiting));
    for _ in 0..MAX_SCANNED_ROWS {
        match scan.next().await? {
            Some(row) if !lacks_destination(&row) => {}
            found => return Ok(found),
        }
    }
    Ok(None)
}

/// Returns the group's first overdue message and first overdue timer, if any. Paused or rate-limited work does not
/// count.
async fn find<S: Store>(any_inbox: &Inbox<S>, group: &ConsumerGroup) -> Result<Vec<Overdue>> {
    let inbox = any_inbox.for_group(group.clone())?;
    let cutoff = SystemTime::now() - OVERDUE_AFTER;
    let mut found = Vec::new();
    if let Some(message) = first_due_before(&inbox, WorkKind::Messages, cutoff).await?
        && !is_rate_limited_since(&inbox, cutoff).await?
    {
        found.push(message);
    }
    if let Ok(slots) = Slot::group(group)
        && let Some(timer) = first_due_before(&inbox.for_group(slots)?, WorkKind::Timers, cutoff).await?
        && inbox.timers_paused_since().await?.is_none()
    {
        found.push(timer);
    }
    if !found.is_empty() && inbox.paused_since().await?.is_some() {
        found.clear();
    }
    Ok(found)
}

async fn first_due_before<S: Store>(inbox: &Inbox<S>, kind: WorkKind, cutoff: SystemTime) -> Result<Option<Overdue>> {
    // Count first, because a scan can read the whole table even if this group has no rows.
    let counts = inbox.count_pending().await?;
    if counts.waiting + counts.running == 0 {
        return Ok(None);
    }
    let mut scan = inbox.scan(&PendingFilter::new());
    let mut seen_keys = HashSet::new();
    for _ in 0..MAX_SCANNED_ROWS {
        let Some(row) = scan.next().await? else { break };
        let is_queued = matches!(row.state, PendingState::Waiting | PendingState::Running) || row.blocks_key;
        if !is_queued {
            continue;
        }
        let due = kind.due_time(&row);
        let is_first = row.ordering_key.is_none_or(|key| seen_keys.insert(key));
        if let Some(since) = due.filter(|due| is_first && *due <= cutoff) {
            let name = row.message.original_id;
            return Ok(Some(Overdue { kind, name, since }));
        }
    }
    Ok(None)
}

/// Returns whether the consumer-wide rate limit has been in use since `cutoff`.
///
/// A consumer enforces this limit by dequeuing fewer messages. Nothing marks the messages that it leaves in the store
/// as rate-limited, so without this check we would report them as overdue.
async fn is_rate_limited_since<S: Store>(inbox: &Inbox<S>, cutoff: SystemTime) -> Result<bool> {
    let id = LimitRow::id(CONSUMER_SCOPE)?;
    let limit = match GroupState::of(inbox).read_key::<LimitRow>(&id).await {
        Err(error) if is_refusal(&error) => return Ok(false),
        rows => rows?.limit(&id),
    };
    let last_use = limit.declared_at.max(limit.drawn_at).max(limit.held_until);
    Ok(last_use > to_ticks(cutoff, Duration::from_micros(1)))
}
