//! [`LimitRow`]: the state of a rate limit, shared by all processes of a group.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::table::{GroupState, LIMITS, Rows, StateRow};
use crate::error::Result;
use crate::message::MessageId;
use crate::store::from_ticks;

/// The state of one rate limit, which all processes of a group share.
///
/// Before a process runs messages, it reserves them in this row. The next reservation must wait until the time that the
/// rate allows for those messages has passed.
///
/// Times are in microseconds since the Unix epoch. A row from version 0.1.4 has only the first three fields.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitRow {
    /// When the latest reservation of messages starts. For example, 5 messages at 10 per second use up the 500 ms from
    /// this time on.
    ///
    /// The reservation's end is computed instead of stored, because a deployment can change the rate.
    pub drawn_at: i64,
    /// The number of messages that the latest reservation allows a process to run.
    pub runs: u32,
    /// No message under this limit may start before this time. A handler sets it by returning `Error::hold_back`, for
    /// example after an HTTP 429.
    pub held_until: i64,
    /// The reason that a handler gave for stopping this limit's messages until `held_until`. The text can contain
    /// personal data, so it is cleared after that time.
    pub held_for: String,
    /// What the rate limit applies to, such as `the consumer`.
    pub scope: String,
    /// When a consumer that has this limit configured last wrote the row. Consumers refresh this time periodically, to
    /// show that the limit is still in use.
    pub declared_at: i64,
}

impl StateRow for LimitRow {
    const NAME: &str = LIMITS;
}

impl GroupState<'_> {
    /// Checks that we can read and write rate limit rows, without changing any.
    ///
    /// The test write is a compare-and-swap that expects a value that the row never has. The store changes nothing, but
    /// still returns an error if we may not write.
    pub async fn check_limits(self) -> Result<()> {
        let name = [LIMITS, "check"].concat();
        let mut mismatched = self.read_prefix::<()>(&name).await?.read;
        mismatched.rows.insert(name.clone(), "0".into());
        self.swap(&mismatched, &name, Some("1")).await.map(drop)
    }
}

impl Rows<LimitRow> {
    /// Returns the state of the rate limit with this [id](LimitRow::id), which is the row's key. Returns the initial
    /// state if the row is missing or corrupt.
    pub fn limit(&self, id: &str) -> LimitRow {
        self.with_key(id).get().ok().flatten().unwrap_or_default()
    }

    /// Returns all rate limits, keyed by id.
    pub fn all(&self) -> BTreeMap<String, LimitRow> {
        let limit = |(name, text): (&String, &String)| {
            let row = serde_json::from_str(text).unwrap_or_default();
            (name.trim_start_matches(LIMITS).to_owned(), row)
        };
        self.read.rows.iter().map(limit).collect()
    }
}

impl LimitRow {
    /// Derives a rate limit's id from `scope`, the description of what it applies to. `scope` must be identical in all
    /// processes, and must not be blank.
    pub fn id(scope: &str) -> Result<String> {
        Ok(MessageId::from_parts([scope])?.to_string())
    }

    /// If a handler has stopped this limit's messages with `Error::hold_back`, returns when they may resume. Returns
    /// `None` if they are not stopped at `now`.
    pub fn hold(&self, now: SystemTime) -> Option<SystemTime> {
        from_ticks(self.held_until, Duration::from_micros(1)).filter(|until| now < *until)
    }
}
