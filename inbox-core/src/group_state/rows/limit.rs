//! [`LimitRow`]: the state of a rate limit, shared by all processes of a group.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::table::{GroupState, LIMITS, Rows};
use crate::error::Result;
use crate::message::MessageId;
use crate::store::from_ticks;

/// The stored state of a rate limit, from which processes reserve permits to run messages.
///
/// Times are in microseconds since the Unix epoch. Version 0.1.4 knows only the first three fields, and drops the
/// others when it writes the row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitRow {
    /// The start of the time window for the most recently reserved permits. The window's end is computed from the
    /// current rate instead of being stored, because a deployment can change the rate.
    pub drawn_at: i64,
    /// The number of permits in the most recent reservation.
    pub runs: u32,
    /// When the most recent hold (a suspension requested by a handler) ends.
    pub held_until: i64,
    /// The reason that the handler gave for the most recent hold. It can contain personal data, so it is cleared once
    /// the hold has ended.
    pub held_for: String,
    /// What the rate limit applies to, such as `the consumer`.
    pub scope: String,
    /// When the row was last written by a process that has this limit configured.
    pub declared_at: i64,
}

impl GroupState<'_> {
    /// Reads all of the group's rate limits.
    pub async fn limits(self) -> Result<Rows<LimitRow>> {
        self.read(LIMITS).await
    }

    /// Reads the rate limit with the given [id](LimitRow::id).
    pub async fn limit(self, id: &str) -> Result<Rows<LimitRow>> {
        self.read(&row_name(id)).await
    }

    /// Writes a rate limit's row, or deletes it if `new` is `None`.
    pub async fn set_limit(self, old: &Rows<LimitRow>, id: &str, new: Option<&LimitRow>) -> Result<bool> {
        self.swap(&old.read, &row_name(id), new.map(LimitRow::to_json).as_deref())
            .await
    }

    /// Checks that rate limit rows can be read and written. Nothing changes, because the test write is a
    /// compare-and-swap that never matches.
    pub async fn check_limits(self) -> Result<()> {
        let mut mismatched = self.limit("check").await?.read;
        mismatched.rows.insert(row_name("check"), "0".into());
        self.swap(&mismatched, &row_name("check"), Some("1")).await.map(drop)
    }
}

fn row_name(id: &str) -> String {
    format!("{LIMITS}{id}")
}

impl Rows<LimitRow> {
    /// Returns a rate limit's state, or the initial state if its row is missing or corrupt.
    pub fn get(&self, id: &str) -> LimitRow {
        let text = self.read.rows.get(&row_name(id));
        text.and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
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

    /// Serializes the row as JSON with non-ASCII characters escaped, because stores accept only ASCII rows.
    fn to_json(&self) -> String {
        let json = serde_json::to_string(self).unwrap_or_else(|_| unreachable!("all its keys are text"));
        let mut text = String::with_capacity(json.len());
        for unit in json.encode_utf16() {
            match u8::try_from(unit) {
                Ok(byte) if byte.is_ascii() => text.push(byte.into()),
                _ => drop(write!(text, "\\u{unit:04x}")),
            }
        }
        text
    }

    /// Returns when the limit's hold ends, or `None` if no hold is active at `now`.
    pub fn hold(&self, now: SystemTime) -> Option<SystemTime> {
        from_ticks(self.held_until, Duration::from_micros(1)).filter(|until| now < *until)
    }
}
