//! Shows timers and schedules to operators, and takes their requests.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use super::Timer;
use super::slot::{Content, FIRED, SCHEDULE, Slot, TimerRequest};
use crate::error::{Error, ErrorKind, Result};
use crate::inbox::Inbox;
use crate::message::Key;
use crate::store::Pending;
use crate::store::types::{PendingMessage, PendingState, ScanPage};

const PAGE_SIZE: u32 = 1_000;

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
    /// For a schedule, the time of its last run, if a version after 0.1.4 has enqueued that.
    pub last: Option<SystemTime>,
}

/// The result of [`Inbox::search_timers`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TimerPage {
    /// Schedules and then timers, each with the next one first.
    pub timers: Vec<TimerInfo>,
    /// How many the search has found, on all its pages.
    pub total: usize,
    /// Whether it has looked at all timers.
    pub is_complete: bool,
}

/// The runs of a schedule that are not processed. See [`Inbox::schedule_runs`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduleRuns {
    /// The runs that wait or are running.
    pub unfinished: u64,
    /// The runs that are dead letters.
    pub dead: u64,
    /// The error of the latest of all these that has one. Otherwise empty.
    pub error: String,
}

impl TimerInfo {
    /// Returns `None` for a timer that has fired. Its message is an ordinary pending one.
    fn of(row: &PendingMessage) -> Result<Option<Self>> {
        let Slot { name, content, request } = Slot::read(row)?;
        let (subject, schedule, last, delay) = match content {
            Content::Fired { .. } => return Ok(None),
            Content::Timer { message, .. } => (message.message.subject, None, None, message.delay),
            Content::Schedule(stored) => (name.clone(), Some(stored.rule), stored.last, Duration::ZERO),
        };
        Ok(Some(Self {
            name,
            subject,
            next: row.message.published_at.unwrap_or(row.created_at + delay),
            schedule,
            request,
            error: row.error.clone(),
            last,
        }))
    }

    /// Returns what a row without its headers tells.
    fn from_listed_row(row: PendingMessage) -> Self {
        let name = row.message.original_id;
        let is_schedule = row.message.origin == SCHEDULE;
        Self {
            subject: if is_schedule { name.clone() } else { row.message.subject },
            name,
            next: row.message.published_at.or(row.available_at).unwrap_or(row.created_at),
            schedule: is_schedule.then(String::new),
            request: None,
            error: row.error,
            last: None,
        }
    }
}

impl ScheduleRuns {
    fn of(runs: &[PendingMessage]) -> Self {
        let dead = runs.iter().filter(|run| run.state == PendingState::Dead).count();
        let failed = runs.iter().filter(|run| !run.error.is_empty());
        Self {
            unfinished: (runs.len() - dead) as u64,
            dead: dead as u64,
            error: failed
                .max_by_key(|run| run.created_at)
                .map(|run| run.error.clone())
                .unwrap_or_default(),
        }
    }
}

/// # For operators: timers and schedules
impl<S: Pending> Inbox<S> {
    /// Returns the group's schedules and then its timers, each with the next one first, and at most `limit` in all. To
    /// find them, it reads the names and times of all timers, or of the `scan_limit` that were set first. One that fires
    /// or is removed during the call may still be listed, with fewer details. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::list_pending`], and [`ErrorKind::Store`] if a newer version has written a
    /// timer.
    pub async fn timers(&self, limit: usize, scan_limit: usize) -> Result<Vec<TimerInfo>> {
        Ok(self.search_timers("", 0..limit, scan_limit).await?.timers)
    }

    /// Like [`timers`](Self::timers), for those whose name contains `text`, in upper or lower case. It counts them, and
    /// returns those at some `range` of the list.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`timers`](Self::timers).
    pub async fn search_timers(&self, text: &str, range: Range<usize>, scan_limit: usize) -> Result<TimerPage> {
        let mut result = TimerPage::default();
        let Ok(group) = Slot::group(self.group()) else {
            result.is_complete = true;
            return Ok(result);
        };
        let text = text.to_lowercase();
        let is_found = |row: &PendingMessage| {
            row.message.origin != FIRED && row.message.original_id.to_lowercase().contains(&text)
        };
        let mut first = Vec::new();
        let mut last = None;
        let mut seen = 0;
        while seen < scan_limit && !result.is_complete {
            let size = u32::try_from(scan_limit - seen).map_or(PAGE_SIZE, |left| left.min(PAGE_SIZE));
            let mut page = self.store.list_pending(&group, None, last.as_ref(), size).await?;
            seen += page.len();
            last = page.last().cloned();
            result.is_complete = page.is_empty();
            page.retain(is_found);
            result.total += page.len();
            first.extend(page);
            first.sort_by_key(|row| {
                (
                    row.message.origin != SCHEDULE,
                    row.message.published_at.or(row.available_at),
                )
            });
            first.truncate(range.end);
        }
        for row in first.into_iter().skip(range.start) {
            let whole = self.store.find_pending(&row.key()).await?;
            let current = whole.as_ref().map(TimerInfo::of).transpose()?.flatten();
            // List a timer even if it has fired since. Otherwise, the page would be short, as if there were no further
            // timers.
            result
                .timers
                .push(current.unwrap_or_else(|| TimerInfo::from_listed_row(row)));
        }
        Ok(result)
    }

    /// Returns how the runs of some schedules fare, in the order of their `names`. It reads at most about `scan_limit` of
    /// the group's pending messages in each state. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Pending::scan_pending`].
    pub async fn schedule_runs(&self, names: &[&str], scan_limit: usize) -> Result<Vec<ScheduleRuns>> {
        let keys: Vec<String> = names.iter().map(|name| Slot::runs_key(name)).collect();
        let mut found = vec![Vec::new(); names.len()];
        for state in [PendingState::Dead, PendingState::Running, PendingState::Waiting] {
            let mut last = None;
            let mut seen = 0;
            while !names.is_empty() && seen < scan_limit {
                let page = ScanPage::new(Some(state), last.as_ref(), PAGE_SIZE);
                let page = self.store.scan_pending(self.group(), page).await?;
                seen += page.len();
                last = page.get(PAGE_SIZE as usize - 1).cloned();
                for scanned in page {
                    let key = scanned.pending.ordering_key.as_ref();
                    if let Some(index) = keys.iter().position(|runs_key| Some(runs_key) == key) {
                        found[index].push(scanned.pending);
                    }
                }
                if last.is_none() {
                    break;
                }
            }
        }
        Ok(found.iter().map(|runs| ScheduleRuns::of(runs)).collect())
    }

    /// Returns a timer as the application has set it, but [at its time](Timer::at), unless it has fired or an operator
    /// has cancelled it. To move it to another shard, set it there and cancel it here. Cancel safe.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`find_timer`](Self::find_timer).
    pub async fn read_timer(&self, name: &str) -> Result<Option<Timer>> {
        let Some(row) = self.store.find_pending(&Slot::of_timer(self.group(), name)?).await? else {
            return Ok(None);
        };
        let slot = Slot::read(&row)?;
        let Content::Timer { message, at } = slot.content else {
            return Ok(None);
        };
        let at = match slot.request {
            Some(TimerRequest::Cancel) => return Ok(None),
            Some(TimerRequest::Run) => row.created_at,
            None => at.unwrap_or(row.created_at + message.delay),
        };
        Ok(Some(Timer::stored(name, *message, at)))
    }

    /// Returns the schedule with this name, or else the timer, or else the [requested run](Self::request_run). Cancel
    /// safe.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if no timer can have this name, and the errors of [`timers`](Self::timers).
    pub async fn find_timer(&self, name: &str) -> Result<Option<TimerInfo>> {
        Ok(self.find_slot(name).await?.map(|(info, _)| info))
    }

    /// Asks the group's consumers to run or cancel the schedule or timer that [`find_timer`](Self::find_timer) finds.
    /// One of them does that within a few seconds. Returns what was found. If you drop the future, the request is
    /// stored or not.
    ///
    /// A later request replaces one that is not carried out yet, and so does the application if it sets the timer
    /// again.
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
        let keys: [Key; 3] = [
            Slot::of_schedule(self.group(), name)?,
            Slot::of_timer(self.group(), name)?,
            Slot::of_job(self.group(), name)?,
        ];
        for key in keys {
            if let Some(row) = self.store.find_pending(&key).await? {
                return Ok(TimerInfo::of(&row)?.map(|info| (info, row)));
            }
        }
        Ok(None)
    }
}
