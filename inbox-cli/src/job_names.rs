//! Looks up the name of a job, timer or schedule, which operators often type where a command expects a message id.

use inbox::for_consumers::timers::{Content, Slot};
use inbox::{ErrorKind, Inbox, Pending, PendingFilter, PendingMessage, PendingState, Result};

/// The most pending messages that a lookup by text scans in one group. The original id is not indexed, and a misspelled
/// id must not cause a scan that takes minutes.
pub(crate) const MAX_SCANNED: u64 = 10_000;

/// The most messages that a scan returns. A schedule can have any number of dead letters.
const MAX_MATCHES: usize = 3;

/// Returns whether the group has a schedule, a timer that has not fired, or a planned job with this name.
pub(crate) async fn is_planned<S: Pending>(inbox: &Inbox<S>, name: &str) -> Result<bool> {
    match inbox.find_timer(name).await {
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(false),
        timer => Ok(timer?.is_some()),
    }
}

/// Returns some of the pending messages that the job, timer or schedule `name` has enqueued, dead letters first.
pub(crate) async fn enqueued_by<S: Pending>(inbox: &Inbox<S>, name: &str) -> Result<Vec<PendingMessage>> {
    let mut found = last_fired(inbox, name).await?;
    for pending in with_generated_id(inbox, name).await? {
        if found.iter().all(|other| other.message.id != pending.message.id) {
            found.push(pending);
        }
    }
    found.sort_by_key(|pending| pending.state != PendingState::Dead);
    Ok(found)
}

/// Follows the row of a fired timer or job to its message. This works with any id and in groups of any size, but finds
/// only the latest message.
async fn last_fired<S: Pending>(inbox: &Inbox<S>, name: &str) -> Result<Vec<PendingMessage>> {
    let mut found = Vec::new();
    // The text need not be a valid timer name.
    for key in [Slot::of_job(inbox.group(), name), Slot::of_timer(inbox.group(), name)]
        .iter()
        .flatten()
    {
        if let Some(row) = inbox.store().find_pending(key).await?
            && let Content::Fired { id, .. } = Slot::read(&row)?.content
        {
            found.extend(inbox.find_pending(id).await?);
        }
    }
    Ok(found)
}

/// Scans the group's oldest messages for the ids that the library generates for jobs, timers and schedules, which all
/// start with `NAME@`.
async fn with_generated_id<S: Pending>(inbox: &Inbox<S>, name: &str) -> Result<Vec<PendingMessage>> {
    // Do not filter by state. To find a few dead letters, PostgreSQL would read the group's whole backlog.
    let (prefix, mut scan, mut candidates) = (format!("{name}@"), inbox.scan(&PendingFilter::new()), Vec::new());
    for _ in 0..MAX_SCANNED {
        let Some(pending) = scan.next().await? else { break };
        if pending.message.original_id.starts_with(&prefix) {
            candidates.push((pending.state != PendingState::Dead, pending.message.id));
        }
    }
    candidates.sort_by_key(|(is_alive, _)| *is_alive);
    let mut found = Vec::new();
    for (_, id) in candidates.into_iter().take(MAX_MATCHES) {
        // A producer's id can have this form too, such as an email address. Only a timer's message has a due time.
        let whole = inbox.find_pending(id).await?;
        found.extend(whole.filter(|pending| pending.message.due_at().is_some()));
    }
    Ok(found)
}
