//! Shows timers and schedules to operators, and takes their requests.

use std::time::SystemTime;

use crate::timer::slot::{Content, FIRED, SCHEDULE, Slot, TimerRequest};
use crate::{ConsumerGroup, Error, ErrorKind, Inbox, Key, Pending, PendingMessage, PendingState, Result, Upkeep};

const PAGE: u32 = 1_000;

/// A timer or a schedule, as an operator sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimerInfo {
    /// The name.
    pub name: String,
    /// The subject of its messages.
    pub subject: String,
    /// When it fires next, by the store's clock. If that has passed, no consumer has fired it yet.
    pub next: SystemTime,
    /// For a schedule, the description of its times, such as `every 1h`. `None` for a timer.
    pub schedule: Option<String>,
    /// A request that no consumer has carried out yet.
    pub request: Option<TimerRequest>,
    /// Why a consumer could not fire it. Empty if none has tried.
    pub error: String,
}

impl TimerInfo {
    /// Returns `None` for a timer that has fired. Its message is an ordinary pending one.
    fn of(row: &PendingMessage) -> Result<Option<Self>> {
        let Slot { name, content, request } = Slot::read(row)?;
        let (subject, schedule, delay) = match content {
            Content::Fired { .. } => return Ok(None),
            Content::Timer { message, .. } => (message.message.subject, None, message.delay),
            Content::Schedule { rule, .. } => (name.clone(), Some(rule), std::time::Duration::ZERO),
        };
        Ok(Some(Self {
            name,
            subject,
            next: row.message.published_at.unwrap_or(row.created_at + delay),
            schedule,
            request,
            error: row.error.clone(),
        }))
    }
}

impl<S: Upkeep> Inbox<S> {
    /// Returns all groups of the store that have records, pending messages, timers or schedules, in alphabetical order.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Upkeep::groups`].
    pub async fn groups(&self) -> Result<Vec<ConsumerGroup>> {
        let owner = |group| Slot::owner(&group).unwrap_or(group);
        let mut groups: Vec<ConsumerGroup> = self.store.groups().await?.into_iter().map(owner).collect();
        groups.sort();
        groups.dedup();
        Ok(groups)
    }
}

impl<S: Pending> Inbox<S> {
    /// Returns the group's schedules and then its timers, each with the next one first, and at most `limit` in all. To find
    /// them, it reads the names and times of all timers, or of the `look_at` that were set first. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::list_pending`], and [`ErrorKind::Store`] if a newer version has written a timer.
    pub async fn timers(&self, limit: usize, look_at: usize) -> Result<Vec<TimerInfo>> {
        let Ok(group) = Slot::group(self.group()) else {
            return Ok(Vec::new());
        };
        let (mut first, mut last, mut seen) = (Vec::new(), None, 0);
        while seen < look_at {
            let size = u32::try_from(look_at - seen).map_or(PAGE, |left| left.min(PAGE));
            let page = self.store.list_pending(&group, None, last.as_ref(), size).await?;
            (seen, last) = (seen + page.len(), page.last().cloned());
            if last.is_none() {
                break;
            }
            first.extend(page.into_iter().filter(|row| row.message.origin != FIRED));
            first.sort_by_key(|row| {
                (
                    row.message.origin != SCHEDULE,
                    row.message.published_at.or(row.available_at),
                )
            });
            first.truncate(limit);
        }
        let mut timers = Vec::with_capacity(first.len());
        for row in first {
            let whole = self.store.find_pending(&row.key()).await?;
            timers.extend(whole.as_ref().map(TimerInfo::of).transpose()?.flatten());
        }
        Ok(timers)
    }

    /// Returns the schedule with this name, or else the timer. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if no timer can have this name, and the errors of [`timers`](Self::timers).
    pub async fn find_timer(&self, name: &str) -> Result<Option<TimerInfo>> {
        Ok(self.find_slot(name).await?.map(|(info, _)| info))
    }

    /// Asks the group's consumers to run or cancel the schedule or timer that [`find_timer`](Self::find_timer) finds. One of
    /// them does that within a few seconds. Returns what was found. If you drop the future, the request is stored or not.
    ///
    /// A later request replaces one that is not carried out yet, and so does the application if it sets the timer again.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Conflict`] if it is firing or has just changed, and the errors of [`Pending::repair`].
    pub async fn request_timer(&self, name: &str, request: TimerRequest) -> Result<Option<TimerInfo>> {
        let Some((info, mut row)) = self.find_slot(name).await? else {
            return Ok(None);
        };
        let mut slot = Slot::read(&row)?;
        slot.request = Some(request);
        row.message.headers = slot.into_row(&row.key()).message.headers;
        if row.state != PendingState::Running && self.store.repair(&row).await? {
            return Ok(Some(info));
        }
        let text = format!("{name:?} is firing, or has just been changed; look at it again");
        Err(Error::new(ErrorKind::Conflict, text))
    }

    async fn find_slot(&self, name: &str) -> Result<Option<(TimerInfo, PendingMessage)>> {
        let keys: [Key; 2] = [
            Slot::of_schedule(self.group(), name)?,
            Slot::of_timer(self.group(), name)?,
        ];
        for key in keys {
            if let Some(row) = self.store.find_pending(&key).await? {
                return Ok(TimerInfo::of(&row)?.map(|info| (info, row)));
            }
        }
        Ok(None)
    }
}
