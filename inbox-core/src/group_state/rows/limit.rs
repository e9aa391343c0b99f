//! [`LimitRow`]: what the processes of a group share of a rate limit.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::table::{GroupState, LIMITS, Rows};
use crate::error::Result;
use crate::message::MessageId;
use crate::store::from_ticks;

/// Times are in microseconds since 1970. Version 0.1.4 knows only the first three fields, and drops the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LimitRow {
    /// When the runs of the last draw begin. Their end is not stored, because a deployment can change the rate.
    pub drawn_at: i64,
    /// The number of these runs.
    pub runs: u32,
    /// The end of the last hold.
    pub held_until: i64,
    /// Why a handler has asked for that hold. It can contain personal data, so it is cleared once the hold has ended.
    pub held_for: String,
    /// What is limited, such as `the consumer`.
    pub scope: String,
    /// When a process that declares the limit has last written the row.
    pub declared_at: i64,
}

impl GroupState<'_> {
    /// Reads all limits.
    pub async fn limits(self) -> Result<Rows<LimitRow>> {
        self.read(LIMITS).await
    }

    /// Reads the limit with an [id](LimitRow::id).
    pub async fn limit(self, id: &str) -> Result<Rows<LimitRow>> {
        self.read(&row_name(id)).await
    }

    /// Writes or deletes a limit.
    pub async fn set_limit(self, old: &Rows<LimitRow>, id: &str, new: Option<&LimitRow>) -> Result<bool> {
        self.swap(&old.read, &row_name(id), new.map(LimitRow::to_json).as_deref())
            .await
    }

    /// Fails unless limits can be read and changed. It changes none.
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
    /// Returns a limit. A missing or damaged row counts as a new one.
    pub fn get(&self, id: &str) -> LimitRow {
        let text = self.read.rows.get(&row_name(id));
        text.and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    /// Returns the limits by their ids.
    pub fn all(&self) -> BTreeMap<String, LimitRow> {
        let limit = |(name, text): (&String, &String)| {
            let row = serde_json::from_str(text).unwrap_or_default();
            (name.trim_start_matches(LIMITS).to_owned(), row)
        };
        self.read.rows.iter().map(limit).collect()
    }
}

impl LimitRow {
    /// Returns the id of a limit. `scope` says what is limited, in the same words in all processes, and must not be
    /// blank.
    pub fn id(scope: &str) -> Result<String> {
        Ok(MessageId::from_parts([scope])?.to_string())
    }

    /// Returns JSON in ASCII, as stores demand it.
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

    /// Returns the end of its hold, unless that has passed.
    pub fn hold(&self, now: SystemTime) -> Option<SystemTime> {
        from_ticks(self.held_until, Duration::from_micros(1)).filter(|until| now < *until)
    }
}
