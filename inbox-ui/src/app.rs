//! [`App`] reads from the store what the pages show.

use std::sync::Arc;
use std::time::Duration;

use inbox_core::{
    ConsumerGroup, ErrorGroups, GroupStats, Inbox, Pending, PendingFilter, PendingMessage, PendingState, Record,
    Result, Upkeep, input,
};
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::patience::{finished, in_time, patiently};
use crate::recent::{Jobs, Selections};

/// Viewers share counts for this long, or for longer if counting takes long.
const FRESH: Duration = Duration::from_secs(2);

/// The most errors to count separately.
const ERRORS: usize = 1_000;

/// The state that all requests share.
pub(crate) struct App<S> {
    pub(crate) inbox: Inbox<S>,
    counted: Mutex<Option<Counted>>,
    pub(crate) selections: Selections,
    pub(crate) jobs: Jobs,
}

struct Counted {
    groups: Result<Vec<Group>>,
    expires: Instant,
}

/// The numbers of a group.
#[derive(Clone)]
pub(crate) struct Group {
    pub(crate) stats: GroupStats,
    pub(crate) errors: ErrorGroups,
}

/// What the store knows about a message.
pub(crate) enum Found {
    Processed(Record),
    Pending(Box<PendingMessage>),
}

impl<S: Upkeep + Pending> App<S> {
    pub(crate) fn new(inbox: Inbox<S>) -> Self {
        Self {
            inbox,
            counted: Mutex::new(None),
            selections: Selections::default(),
            jobs: Jobs::default(),
        }
    }

    /// Returns the numbers of all groups. Counting can take a second on huge tables, so all viewers share the result.
    pub(crate) async fn groups(self: &Arc<Self>) -> Result<Vec<Group>> {
        let app = Arc::clone(self);
        // In a separate task, so that a long count ends even if its viewer leaves.
        let counted = tokio::spawn(async move {
            let mut counted = app.counted.lock().await;
            if let Some(counted) = counted.as_ref().filter(|counted| Instant::now() < counted.expires) {
                return counted.groups.clone();
            }
            let start = Instant::now();
            let groups = patiently(count(&app.inbox)).await;
            // Show soon that the store works again.
            let fresh = groups.as_ref().map_or(FRESH, |_| FRESH.max(5 * start.elapsed()));
            *counted = Some(Counted {
                groups: groups.clone(),
                expires: Instant::now() + fresh,
            });
            groups
        });
        finished(counted.await)
    }

    /// Returns the names of all groups. Unlike [`groups`](Self::groups), this does not count anything.
    pub(crate) async fn names(&self) -> Result<Vec<ConsumerGroup>> {
        in_time(self.inbox.store().groups()).await
    }

    /// Counts the pending messages of the inbox's group again, so that viewers see a change immediately.
    pub(crate) async fn recount(&self, inbox: &Inbox<S>) -> Result<()> {
        let mut counted = self.counted.lock().await;
        let groups = counted.as_mut().and_then(|counted| counted.groups.as_mut().ok());
        let group = groups.and_then(|groups| groups.iter_mut().find(|group| group.stats.group == *inbox.group()));
        if let Some(group) = group {
            group.stats.pending = in_time(inbox.count_pending()).await?;
            group.errors = errors(inbox, &dead_letters()).await?;
        }
        Ok(())
    }
}

async fn count<S: Upkeep + Pending>(inbox: &Inbox<S>) -> Result<Vec<Group>> {
    // Counting can take long, so find out first whether the store answers.
    in_time(inbox.store().groups()).await?;
    let mut groups = Vec::new();
    for stats in inbox.stats().await? {
        let errors = match stats.pending.dead {
            0 => ErrorGroups::default(),
            _ => errors(&inbox.for_group(stats.group.clone())?, &dead_letters()).await?,
        };
        groups.push(Group { stats, errors });
    }
    Ok(groups)
}

/// Groups the messages that match by error.
pub(crate) async fn errors<S: Pending>(inbox: &Inbox<S>, filter: &PendingFilter) -> Result<ErrorGroups> {
    patiently(inbox.group_errors(filter, ERRORS)).await
}

fn dead_letters() -> PendingFilter {
    PendingFilter::new().state(PendingState::Dead)
}

/// Looks up a typed id in the inbox's group: first the exact text, and then its other [readings](input::ids).
pub(crate) async fn find<S: Upkeep + Pending>(inbox: &Inbox<S>, text: &str) -> Result<Option<Found>> {
    for id in input::ids(text)? {
        // In this order, a message that is being taken over from the broker does not look processed.
        let record = in_time(inbox.find(id)).await?;
        if let Some(pending) = in_time(inbox.find_pending(id)).await? {
            return Ok(Some(Found::Pending(Box::new(pending))));
        }
        if let Some(record) = record {
            return Ok(Some(Found::Processed(record)));
        }
    }
    Ok(None)
}
