//! [`Slot`]: the pending message in which a timer or a schedule waits. All of this is part of the stored format.
//!
//! | field of the pending message | holds |
//! | --- | --- |
//! | group | that of the timer, and [`SUFFIX`] |
//! | id | a hash of the name. It has no record |
//! | original id, origin | the name, and the [kind](Content::kind), so that a list without headers has them |
//! | time of publication | the due time, unless it follows from a delay |
//! | subject, payload, headers | those of the timer's message |
//! | last header | the rest, as JSON |
//! | token | the time of the write, so that a changed slot has another one |

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::check_timer_name;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Key, Message, MessageId};
use crate::store::types::{Due, NewMessage, PendingMessage, PendingState};
use crate::store::{duration_to_ticks, from_ticks, to_ticks};

const SUFFIX: &str = "/inbox-timers";
const HEADER: &str = "Inbox-Timer";

pub(crate) const SCHEDULE: &str = "schedule";
/// The origin of a timer that has fired, and only points to its message.
pub const FIRED: &str = "fired";

/// Every store keeps times at least this exactly.
pub const TICK: Duration = Duration::from_millis(1);

/// The end of the year 9999.
const MAX_TICK: i64 = 253_402_300_799_999;

/// A timer or a schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    /// The name.
    pub name: String,
    /// What happens when it is due.
    pub content: Content,
    /// What an operator has asked for. A consumer carries it out.
    pub request: Option<TimerRequest>,
}

/// What is in a [`Slot`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// A timer that has not fired.
    Timer {
        /// Its message.
        message: Box<NewMessage>,
        /// Without a time, it is due after the delay of its message.
        at: Option<SystemTime>,
    },
    /// A message that was enqueued, and may not be processed yet.
    Fired {
        /// Its id.
        id: MessageId,
        /// When it was due.
        due: SystemTime,
    },
    /// A schedule.
    Schedule(Recurrence),
}

/// What is stored of a schedule. Version 0.1.4 knows only the first two fields, and drops the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recurrence {
    /// The description of its times, in the version that has written the slot.
    pub rule: String,
    /// The first time of that version that is neither enqueued nor skipped. `None` in a slot that 0.1.4 has just
    /// created.
    pub next: Option<SystemTime>,
    /// All its versions, during a deployment that changes the times. Otherwise none.
    pub versions: Vec<Version>,
    /// The time of the last run that was enqueued, unless an operator had requested it.
    pub last: Option<SystemTime>,
}

/// The times that a schedule has, or has had, in some processes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The description of the times.
    pub rule: String,
    /// The first of them that is neither enqueued nor skipped.
    pub next: SystemTime,
    /// The version is known to have been in force until then.
    pub until: SystemTime,
}

/// What an operator can do with a timer or a schedule. See [`Inbox::request_timer`](crate::Inbox::request_timer).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TimerRequest {
    /// Fires a timer now. A schedule gets an additional run.
    Run,
    /// Deletes a timer. A schedule skips its next run, because only a deployment can remove it.
    Cancel,
}

impl TimerRequest {
    /// Returns `run` or `cancel`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Run => "run",
            Self::Cancel => "cancel",
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Header {
    #[serde(flatten)]
    details: Details,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    request: Option<TimerRequest>,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum Details {
    Timer {
        id: String,
        ordering_key: Option<String>,
        delay_millis: u64,
    },
    Fired {
        id: String,
    },
    Schedule {
        rule: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        versions: Vec<Version>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        last: Option<SystemTime>,
    },
}

impl Content {
    const fn kind(&self) -> &'static str {
        match self {
            Self::Timer { .. } => "timer",
            Self::Fired { .. } => FIRED,
            Self::Schedule(_) => SCHEDULE,
        }
    }

    /// Returns the time at which it is or was due, unless that follows from a delay.
    pub const fn time(&self) -> Option<SystemTime> {
        match self {
            Self::Timer { at: time, .. } | Self::Schedule(Recurrence { next: time, .. }) => *time,
            Self::Fired { due, .. } => Some(*due),
        }
    }

    /// Returns when it is due.
    pub fn due(&self) -> Due {
        match (self.time(), self) {
            (Some(time), _) => Due::At(whole(time)),
            (None, Self::Timer { message, .. }) => Due::After(message.delay),
            (None, _) => Due::After(Duration::ZERO),
        }
    }
}

impl Slot {
    /// Creates a slot without a request.
    pub const fn new(name: String, content: Content) -> Self {
        Self {
            name,
            content,
            request: None,
        }
    }

    /// Returns the group that has the slots of `group`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if its name would be too long.
    pub fn group(group: &ConsumerGroup) -> Result<ConsumerGroup> {
        ConsumerGroup::new(format!("{group}{SUFFIX}"))
    }

    /// The reverse of [`group`](Self::group). Returns `None` for a group of messages.
    pub fn owner(group: &ConsumerGroup) -> Option<ConsumerGroup> {
        ConsumerGroup::new(group.as_str().strip_suffix(SUFFIX)?).ok()
    }

    /// Returns where a timer of `group` is.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the name is invalid.
    pub fn of_timer(group: &ConsumerGroup, name: &str) -> Result<Key> {
        key(group, "Inbox-Timer", name)
    }

    /// Like [`of_timer`](Self::of_timer), for a schedule.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`of_timer`](Self::of_timer).
    pub fn of_schedule(group: &ConsumerGroup, name: &str) -> Result<Key> {
        key(group, "Inbox-Schedule", name)
    }

    /// Like [`of_timer`](Self::of_timer), for the pointer to one run of a schedule.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`of_timer`](Self::of_timer).
    pub fn of_run(group: &ConsumerGroup, id: MessageId) -> Result<Key> {
        key(group, "Inbox-Run", &id.to_string())
    }

    /// Like [`of_timer`](Self::of_timer), for the timer into which the requests for a job are gathered.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`of_timer`](Self::of_timer).
    pub fn of_job(group: &ConsumerGroup, name: &str) -> Result<Key> {
        key(group, "Inbox-Job", name)
    }

    /// Like [`of_timer`](Self::of_timer), for one request. Its slot is that of a timer whose message has this id, and
    /// version 0.1.4 fires it as such.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`of_timer`](Self::of_timer).
    pub fn of_request(group: &ConsumerGroup, id: MessageId) -> Result<Key> {
        key(group, "Inbox-Request", &id.to_string())
    }

    /// Returns the id of a schedule's run. It is the same after a restore, so receivers recognize the run's follow-ups.
    pub fn run_id(name: &str, time: SystemTime) -> String {
        format!("{name}@{}", humantime::format_rfc3339_millis(whole(time)))
    }

    /// Returns the ordering key of a schedule's runs.
    pub fn runs_key(name: &str) -> String {
        format!("Inbox-Schedule {name}")
    }

    /// Returns the slot as the store keeps it.
    pub fn into_row(self, key: &Key) -> PendingMessage {
        let mut row = Message::new(key.id(), []);
        row.original_id = self.name;
        row.origin = self.content.kind().into();
        row.published_at = self.content.time().map(whole);
        row.token = to_ticks(SystemTime::now(), Duration::from_micros(1));
        let details = match self.content {
            Content::Timer { message, .. } => {
                let delay = message.delay;
                let ordering_key = message.ordering_key;
                let message = message.message;
                row.subject = message.subject;
                row.headers = message.headers;
                row.payload = message.payload;
                Details::Timer {
                    id: message.original_id,
                    ordering_key,
                    delay_millis: duration_to_ticks(delay, TICK).unsigned_abs(),
                }
            }
            Content::Fired { id, .. } => Details::Fired { id: id.to_string() },
            Content::Schedule(Recurrence {
                rule, versions, last, ..
            }) => Details::Schedule { rule, versions, last },
        };
        let request = self.request;
        let header = serde_json::to_vec(&Header { details, request });
        row.headers.remove(HEADER);
        row.headers
            .push(HEADER, header.unwrap_or_else(|_| unreachable!("all its keys are text")));
        PendingMessage::new(key.group().clone(), row, PendingState::Waiting)
    }

    /// The reverse of [`into_row`](Self::into_row).
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Store`] if the row is no slot that this version knows.
    pub fn read(pending: &PendingMessage) -> Result<Self> {
        let row = &pending.message;
        let header = serde_json::from_slice(row.headers.get_bytes(HEADER).unwrap_or_default());
        let Header { details, request } = header.map_err(|error| {
            let text = format!(
                "cannot read the timer {:?}; a newer version of the inbox, or another program, has written it",
                row.original_id
            );
            Error::new(ErrorKind::Store, text).with_source(error)
        })?;
        let content = match details {
            Details::Timer {
                id,
                ordering_key,
                delay_millis,
            } => {
                let mut message = NewMessage::new(id, row.payload.clone())?.subject(&row.subject);
                message.delay = Duration::from_millis(delay_millis);
                message.ordering_key = ordering_key;
                message.message.headers = row.headers.clone();
                message.message.headers.remove(HEADER);
                Content::Timer {
                    message: Box::new(message),
                    at: row.published_at,
                }
            }
            Details::Fired { id } => Content::Fired {
                id: MessageId::new(id)?,
                due: row.published_at.unwrap_or(pending.created_at),
            },
            Details::Schedule { rule, versions, last } => Content::Schedule(Recurrence {
                rule,
                next: row.published_at,
                versions,
                last,
            }),
        };
        Ok(Self {
            name: row.original_id.clone(),
            content,
            request,
        })
    }
}

fn key(group: &ConsumerGroup, namespace: &str, name: &str) -> Result<Key> {
    check_timer_name(name)?;
    Ok(Key::new(Slot::group(group)?, MessageId::from_parts([namespace, name])?))
}

/// Rounds a time up to a whole [`TICK`], so that nothing is early, and limits it to the years 1970 to 9999.
pub fn whole(time: SystemTime) -> SystemTime {
    let later = time.checked_add(TICK.saturating_sub(Duration::from_nanos(1)));
    let ticks = to_ticks(later.unwrap_or(time), TICK).clamp(0, MAX_TICK);
    from_ticks(ticks, TICK).unwrap_or(time)
}

impl Message {
    /// The reserved header that holds the [due time](Self::due_at), as in RFC 3339.
    pub const DUE_HEADER: &'static str = "Inbox-Due";

    /// Returns the time that this message stands for, if it is from a [`Timer`](crate::Timer) or a schedule. It is the
    /// same in each attempt, however late that is.
    pub fn due_at(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(self.headers.get(Self::DUE_HEADER)?).ok()
    }
}
