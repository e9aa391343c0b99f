//! [`Slot`]: the row that stores a timer or a schedule.
//!
//! Timers have no table of their own, so each is encoded as a pending message. The encoding is part of the stored
//! format:
//!
//! | Field of the pending message | Contents |
//! | --- | --- |
//! | group | the timer's consumer group, followed by [`SUFFIX`] |
//! | id | a hash of the name; no deduplication record is written for this id |
//! | original id | the name, kept outside the headers because listings omit them |
//! | origin | the [kind](Content::kind) of row, which listings also need: `timer`, `fired` or `schedule` |
//! | publish time | the due time, unless the timer was set with a delay |
//! | subject, payload, headers | copied from the timer's message |
//! | lane | always the default lane; the message's priority and tenant are in the last header |
//! | last header | all remaining fields, as JSON |
//! | token | the time of the write, which serves as a version number for detecting concurrent changes |

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::check_timer_name;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{ConsumerGroup, Key, Message, MessageId};
use crate::store::types::{Due, NewMessage, PendingMessage, PendingState, Priority};
use crate::store::{duration_to_ticks, from_ticks, to_ticks};

const SUFFIX: &str = "/inbox-timers";
const HEADER: &str = "Inbox-Timer";

pub(crate) const SCHEDULE: &str = "schedule";
/// The `origin` value of a row whose timer has fired. Such a row only points to the enqueued message.
pub const FIRED: &str = "fired";

/// The precision of due times. Every store keeps timestamps with at least this precision.
pub const TICK: Duration = Duration::from_millis(1);

/// The end of the year 9999.
const MAX_TICK: i64 = 253_402_300_799_999;

/// The decoded form of the pending row that stores a timer or a schedule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    /// The name of the timer or schedule.
    pub name: String,
    /// The timer or schedule itself, or a pointer to the message that it has enqueued.
    pub content: Content,
    /// An operator's request that a consumer has yet to carry out.
    pub request: Option<TimerRequest>,
}

/// What is in a [`Slot`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// A timer that has not fired.
    Timer {
        /// The message to enqueue when the timer is due.
        message: Box<NewMessage>,
        /// The absolute due time. If `None`, the timer is due after `message.delay`.
        at: Option<SystemTime>,
    },
    /// A pointer to the message that a timer or schedule has enqueued, which may still be unprocessed.
    Fired {
        /// The id of the enqueued message.
        id: MessageId,
        /// When the timer or scheduled run was due.
        due: SystemTime,
    },
    /// A schedule.
    Schedule(Recurrence),
}

/// The stored state of a schedule.
///
/// A row from version 0.1.4 has only `rule` and `next`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recurrence {
    /// The recurrence rule, such as `every 1h`, as declared by the process that last wrote the row.
    pub rule: String,
    /// The next time at which `rule` calls for a run that has not been enqueued or skipped yet. `None` if version 0.1.4
    /// of this library has just created the row.
    pub next: Option<SystemTime>,
    /// The old and new rules, while a rolling deployment is changing the schedule's rule. Empty at other times.
    pub versions: Vec<Version>,
    /// The due time of the last enqueued run, not counting runs that an operator requested.
    pub last: Option<SystemTime>,
}

/// One version of a schedule's recurrence rule. During a rolling deployment, processes can declare different rules for
/// the same schedule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The recurrence rule, such as `every 1h`.
    pub rule: String,
    /// The first occurrence of `rule` that has been neither enqueued nor skipped.
    pub next: SystemTime,
    /// The last time at which the application is known to have declared this rule. The rule produces no runs after this
    /// time, unless a process that still declares it moves the time forward.
    pub until: SystemTime,
}

/// What an operator can do with a timer or a schedule. See [`Inbox::request_timer`](crate::Inbox::request_timer).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TimerRequest {
    /// Fires a timer now. A schedule gets an additional run.
    Run,
    /// Deletes a timer. For a schedule, only skips the next run, because schedules are declared in the application's
    /// code. If no running consumer declares the schedule, it is deleted after about an hour, with its missed runs.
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
        #[serde(default, skip_serializing_if = "Option::is_none")]
        priority: Option<String>,
        #[serde(default, skip_serializing_if = "String::is_empty")]
        tenant: String,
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

    /// Returns the absolute due time, or `None` if there is none, as for a timer that was set with a delay.
    pub const fn time(&self) -> Option<SystemTime> {
        match self {
            Self::Timer { at: time, .. } | Self::Schedule(Recurrence { next: time, .. }) => *time,
            Self::Fired { due, .. } => Some(*due),
        }
    }

    /// Returns when the row that stores this content should become due.
    pub fn due(&self) -> Due {
        match (self.time(), self) {
            (Some(time), _) => Due::At(whole(time)),
            (None, Self::Timer { message, .. }) => Due::After(message.delay),
            (None, _) => Due::After(Duration::ZERO),
        }
    }
}

impl Slot {
    /// Creates a slot with no operator request.
    pub const fn new(name: String, content: Content) -> Self {
        Self {
            name,
            content,
            request: None,
        }
    }

    /// Returns the internal consumer group that stores the timers and schedules of `group`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the internal group's name would be too long.
    pub fn group(group: &ConsumerGroup) -> Result<ConsumerGroup> {
        ConsumerGroup::new(format!("{group}{SUFFIX}"))
    }

    /// Returns the consumer group whose timers are stored in the internal [`group`](Self::group), or `None` if `group`
    /// is an ordinary consumer group.
    pub fn owner(group: &ConsumerGroup) -> Option<ConsumerGroup> {
        ConsumerGroup::new(group.as_str().strip_suffix(SUFFIX)?).ok()
    }

    /// Returns the key of the row that stores the timer `name` of `group`.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::InvalidInput`] if the name is invalid.
    pub fn of_timer(group: &ConsumerGroup, name: &str) -> Result<Key> {
        key(group, "Inbox-Timer", name)
    }

    /// Returns the key of the row that stores the schedule `name` of `group`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`of_timer`](Self::of_timer).
    pub fn of_schedule(group: &ConsumerGroup, name: &str) -> Result<Key> {
        key(group, "Inbox-Schedule", name)
    }

    /// Returns the key of the row that tracks one run of a schedule after the run has been enqueued as the message
    /// `id`. The row holds the run's due time, so that consumers can notice when the run is late.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`of_timer`](Self::of_timer).
    pub fn of_run(group: &ConsumerGroup, id: MessageId) -> Result<Key> {
        key(group, "Inbox-Run", &id.to_string())
    }

    /// Returns the key of the timer that starts the next run of the job `name`. All calls of
    /// [`Inbox::request_run`](crate::Inbox::request_run) for the job are merged into this one timer.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`of_timer`](Self::of_timer).
    pub fn of_job(group: &ConsumerGroup, name: &str) -> Result<Key> {
        key(group, "Inbox-Job", name)
    }

    /// Returns the key of the row that one call of [`Inbox::request_run`](crate::Inbox::request_run) writes.
    ///
    /// The row is encoded as a timer whose message has this `id`.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`of_timer`](Self::of_timer).
    pub fn of_request(group: &ConsumerGroup, id: MessageId) -> Result<Key> {
        key(group, "Inbox-Request", &id.to_string())
    }

    /// Returns the message id for a schedule's run at `time`.
    ///
    /// The id must be deterministic, because the ids of the messages that the run sends are derived from it. If a
    /// database restore causes the run to be repeated, downstream consumers then see the same ids and drop the
    /// duplicates.
    pub fn run_id(name: &str, time: SystemTime) -> String {
        format!("{name}@{}", humantime::format_rfc3339_millis(whole(time)))
    }

    /// Returns the ordering key of a schedule's runs.
    pub fn runs_key(name: &str) -> String {
        format!("Inbox-Schedule {name}")
    }

    /// Encodes the slot as a pending message.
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
                let priority = (message.priority != Priority::Normal).then(|| message.priority.as_str().into());
                let tenant = message.tenant;
                let message = message.message;
                row.subject = message.subject;
                row.headers = message.headers;
                row.payload = message.payload;
                Details::Timer {
                    id: message.original_id,
                    ordering_key,
                    delay_millis: duration_to_ticks(delay, TICK).unsigned_abs(),
                    priority,
                    tenant,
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

    /// Decodes a pending message written by [`into_row`](Self::into_row).
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Store`] if the row is not a slot in a format that this version can read.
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
                priority,
                tenant,
            } => {
                let mut message = NewMessage::new(id, row.payload.clone())?.subject(&row.subject);
                message.delay = Duration::from_millis(delay_millis);
                message.ordering_key = ordering_key;
                let is_stored = |known: &Priority| priority.as_deref() == Some(known.as_str());
                message.priority = Priority::ALL.into_iter().find(is_stored).unwrap_or_default();
                message.tenant = tenant;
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

/// Rounds `time` up to a whole [`TICK`], so that a timer never fires early, and clamps it to the years 1970 to 9999.
pub fn whole(time: SystemTime) -> SystemTime {
    let later = time.checked_add(TICK.saturating_sub(Duration::from_nanos(1)));
    let ticks = to_ticks(later.unwrap_or(time), TICK).clamp(0, MAX_TICK);
    from_ticks(ticks, TICK).unwrap_or(time)
}

impl Message {
    /// The reserved header that holds the [due time](Self::due_at), in RFC 3339 format.
    pub const DUE_HEADER: &'static str = "Inbox-Due";

    /// Returns the time at which this message was due, if it comes from a [`Timer`](crate::Timer) or a schedule. The
    /// value is the same in every attempt, no matter how late the attempt runs.
    pub fn due_at(&self) -> Option<SystemTime> {
        humantime::parse_rfc3339(self.headers.get(Self::DUE_HEADER)?).ok()
    }
}
