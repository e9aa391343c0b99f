//! [`Notes`]: what consumers know about a pending message, beyond its error text.

mod old_errors;

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::{PendingMessage, PendingState};
use crate::error::markers::CHECK_EFFECTS;
use crate::error::truncate::slice;
use crate::error::{Error, ErrorKind};
use crate::store::{from_ticks, to_ticks};

/// The history keeps the first failure, and this many of the latest.
const LATEST_FAILURES: usize = 4;

/// The history keeps this many bytes of each error.
const MAX_ERROR_BYTES: usize = 200;

const MILLISECOND: Duration = Duration::from_millis(1);

/// The parsed form of [`PendingMessage::notes`], which is JSON. The names of the fields are part of the stored format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Notes {
    /// Whether the last attempt failed with [`Error::poison`].
    #[serde(skip_serializing_if = "is_false")]
    pub poison: bool,
    /// Whether the last attempt may have committed effects although it failed.
    #[serde(skip_serializing_if = "is_false")]
    pub effects: bool,
    /// Set if the message arrived without an id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<IdNote>,
    /// Set if a crash may have interrupted the message since it last failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mark: Option<StartMark>,
    /// The broker source that delivered the message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The [tenant part](super::Lane::tenant) of the lane in which the message belongs while it is due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// When a consumer first found that it cannot run the message, in seconds since the Unix epoch on the store's
    /// clock.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skipped_at: Option<i64>,
    /// Set if a consumer has skipped the message because no route matched. Describes the values that routes match on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unrouted: Option<String>,
    /// What the message was before its latest discard. Only meaningful while the message is discarded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub discarded: Option<BeforeDiscard>,
    /// What a step has last reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub progress: Option<ProgressNote>,
    /// The first failure and the latest ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<FailedAttempt>,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
const fn is_false(flag: &bool) -> bool {
    !*flag
}

/// What we know about the id of a message that may have arrived without one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IdNote {
    /// The message's real id is still unknown. A retry tries again to derive the id, because the consumer's id
    /// configuration may have been fixed, and then deduplicates by that id.
    Missing,
    /// A retry derived an id for the message, but found that id already recorded, so it dead-lettered the message as a
    /// likely duplicate. If an operator retries the message again, it runs anyway.
    LikelyDuplicate,
    /// The error looks like the one that versions before 0.1.4 stored for a blank id. This is only a hint, because a
    /// handler's own error can contain the same text.
    MaybeBlank,
}

/// What a message was before an operator discarded it, and is again after a restore.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BeforeDiscard {
    /// Waiting until this time, in microseconds since the Unix epoch on the store's clock. 0 if the time is unknown.
    Waiting(i64),
    /// A dead letter that did not block its ordering key.
    Dead,
    /// A dead letter that blocked its ordering key.
    Blocking,
}

/// How far the search for the cause of a crash has got with a message. A failure clears the mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StartMark {
    /// A process that held the message has crashed, but the message may not have started.
    Watched,
    /// The latest attempt has started.
    Started,
    /// The latest attempt has started while its consumer ran nothing else.
    Alone,
    /// No attempts are left, and the failure handler has started.
    Final,
}

/// A step's [progress](crate::RunningStep::report_progress).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressNote {
    /// The fencing token of the step's lease. A crash leaves the note behind, and the next run must not show it.
    pub token: i64,
    /// What the step has reported.
    pub text: String,
}

/// An entry in the [history](PendingMessage::failures) of a message's attempts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FailedAttempt {
    /// The attempt's number. It starts again at 1 after an operator's retry.
    pub attempt: u32,
    /// When the attempt failed, by the consumer's clock.
    #[serde(with = "milliseconds")]
    pub at: SystemTime,
    /// The first 200 bytes of the error.
    pub error: String,
}

mod milliseconds {
    use serde::{Deserializer, Serializer};

    use super::{Deserialize, MILLISECOND, SystemTime, from_ticks, to_ticks};

    pub(super) fn serialize<S: Serializer>(time: &SystemTime, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_i64(to_ticks(*time, MILLISECOND))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SystemTime, D::Error> {
        Ok(from_ticks(i64::deserialize(deserializer)?, MILLISECOND).unwrap_or(SystemTime::UNIX_EPOCH))
    }
}

impl Error {
    /// Returns the text to store as the [error of a pending message](PendingMessage::error), at most 4,096 bytes long.
    ///
    /// The text consists of the [`details`](Self::details). If the message's effects [may have been
    /// committed](Self::may_have_effects) despite the error, a warning follows, which tells operators to check the
    /// effects before they retry the message.
    pub fn stored_text(&self) -> String {
        if self.may_have_effects() {
            return self.truncate(format!("{}; {CHECK_EFFECTS}", self.full_details()));
        }
        self.details()
    }
}

impl Notes {
    /// Returns the text to store. It is never empty, because empty notes mean that the error text holds the facts.
    pub fn to_json(&self) -> String {
        // Serializing strings, numbers and flags cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Records how the latest run ended, which may be a postponement. Returns the error text to store.
    pub fn record_error(&mut self, error: &Error) -> String {
        self.poison = error.kind() == ErrorKind::Poison;
        self.effects = error.may_have_effects();
        (self.mark, self.skipped_at, self.unrouted, self.discarded) = (None, None, None, None);
        self.progress = None;
        error.stored_text()
    }

    /// Adds a failed attempt to the history.
    pub fn add_failure(&mut self, attempt: u32, error: &str) {
        if self.failures.len() > LATEST_FAILURES {
            self.failures.remove(1);
        }
        self.failures.push(FailedAttempt {
            attempt,
            at: SystemTime::now(),
            error: slice(error, 0..error.len().min(MAX_ERROR_BYTES)).into(),
        });
    }
}

impl PendingMessage {
    /// What a store appends to a message's [`notes`](Self::notes) if it makes the message a dead letter by itself,
    /// because a handler's [own commit](Error::with_traces) may have stored effects. See
    /// [`may_have_effects`](Self::may_have_effects).
    pub const EFFECTS_NOTE: &'static str = "\n{\"effects\":true}";

    /// The warning that [`Error::stored_text`] appends.
    #[doc(hidden)]
    pub const CHECK_EFFECTS: &'static str = CHECK_EFFECTS;

    /// Parses the message's notes.
    #[doc(hidden)]
    pub fn read_notes(&self) -> Notes {
        let json = self.notes.trim_end_matches(Self::EFFECTS_NOTE);
        let mut notes = match json {
            "" => old_errors::read(&self.error, self.state),
            // Damaged notes may have said that a retry is unsafe.
            _ => serde_json::from_str(json).unwrap_or_else(|_| Notes {
                effects: true,
                ..old_errors::read(&self.error, self.state)
            }),
        };
        notes.effects |= json.len() < self.notes.len();
        notes
    }

    /// Returns whether retrying this dead or discarded message could repeat an effect.
    ///
    /// The effect may already exist, or be applied by another message, in these cases:
    ///
    /// - The handler ended the transaction itself, for example by running `COMMIT`.
    /// - Redis, which has no rollback, ran only some of the transaction's commands.
    /// - The message may be a duplicate of another dead letter, so retrying both could apply the effect twice.
    /// - A schema migration found that a later delivery of the message had been processed.
    pub fn may_have_effects(&self) -> bool {
        matches!(self.state, PendingState::Dead | PendingState::Discarded) && self.read_notes().effects
    }

    /// Returns whether the last attempt failed with [`Error::poison`], in which case a retry only helps after the
    /// handler has been changed.
    pub fn is_poison(&self) -> bool {
        self.read_notes().poison
    }

    pub(crate) fn error_line(&self) -> &str {
        self.error.lines().next().unwrap_or_default()
    }

    /// Returns the message's first failed attempt and its last four, oldest first. Failures from before version 0.2 are
    /// missing.
    pub fn failures(&self) -> Vec<FailedAttempt> {
        self.read_notes().failures
    }

    /// Returns when a dead letter's last attempt failed, by the consumer's clock. Returns `None` for any other message,
    /// and if the [history](Self::failures) lacks that attempt.
    pub fn dead_since(&self) -> Option<SystemTime> {
        let last = self.failures().pop()?;
        (self.state == PendingState::Dead && last.attempt >= self.message.attempt).then_some(last.at)
    }

    /// Returns what the step of a running message has last [reported](crate::RunningStep::report_progress), as of the
    /// latest renewal of its lease. Returns `None` in any other state, and until this run's first report is stored.
    pub fn progress(&self) -> Option<String> {
        let note = self.read_notes().progress?;
        (self.state == PendingState::Running && note.token == self.message.token).then_some(note.text)
    }

    /// Returns the broker source that delivered the message, such as a Kafka topic. Only a consumer of that source runs
    /// the message. Returns `None` for a job, and for a message that any consumer of the group may run.
    pub fn source(&self) -> Option<String> {
        self.read_notes().source
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Message, MessageId};

    fn dead(error: &str, notes: &str) -> PendingMessage {
        let message = Message::new(MessageId::new("order-17").unwrap(), "");
        let mut pending = PendingMessage::new("billing".try_into().unwrap(), message, PendingState::Dead);
        (pending.error, pending.notes) = (error.into(), notes.into());
        pending
    }

    #[test]
    fn stored_format_is_read_and_written_whole() {
        let json = r#"{"poison":true,"effects":true,"id":"likely_duplicate","mark":"final","source":"s","tenant":"t","skipped_at":7,"unrouted":"u","discarded":{"waiting":9},"progress":{"token":3,"text":"p"},"failures":[{"attempt":1,"at":5,"error":"500"}]}"#;
        assert_eq!(dead("", json).read_notes().to_json(), json);
    }

    #[test]
    fn error_text_counts_only_without_notes() {
        let quoted = format!(
            "cannot bill: {}",
            Error::poison("x").with_possible_effects().stored_text()
        );
        assert!(dead(&quoted, "").is_poison() && dead(&quoted, "").may_have_effects());
        assert!(!dead(&quoted, "{}").is_poison() && !dead(&quoted, "{}").may_have_effects());
    }

    #[test]
    fn appended_note_and_damage_both_make_a_retry_unsafe() {
        let appended = dead("500", &format!(r#"{{"source":"s"}}{}"#, PendingMessage::EFFECTS_NOTE));
        assert!(appended.may_have_effects());
        assert_eq!(appended.source().as_deref(), Some("s"));
        assert!(dead("500", PendingMessage::EFFECTS_NOTE).may_have_effects());
        assert!(dead("500", "{\"effe").may_have_effects());
    }

    #[test]
    fn history_keeps_the_first_failure_and_the_last_four() {
        let mut notes = Notes::default();
        for attempt in 1..=9 {
            notes.add_failure(attempt, &"é".repeat(500));
        }
        let attempts: Vec<u32> = notes.failures.iter().map(|failure| failure.attempt).collect();
        assert_eq!(attempts, [1, 6, 7, 8, 9]);
        assert!(notes.failures.iter().all(|failure| failure.error.len() == 200));
    }
}
