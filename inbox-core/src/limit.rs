//! [`LimitRow`]: what the processes of a group share of a rate limit. It is a row beside the checkpoints, whose name and text are
//! part of the stored format.

use std::fmt::Write;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::{MessageId, Result, from_ticks};

/// The names of the rows begin with this.
pub const PREFIX: &str = "limit/";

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
    /// Why a handler has asked for that hold.
    pub held_for: String,
    /// What is limited, such as `the consumer`.
    pub scope: String,
    /// When a process that declares the limit has last written the row.
    pub declared_at: i64,
}

impl LimitRow {
    /// Returns the name of the row. `scope` says what is limited, in the same words in all processes.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`MessageId::from_parts`].
    pub fn name(scope: &str) -> Result<String> {
        Ok(format!("{PREFIX}{}", MessageId::from_parts([scope])?))
    }

    /// A missing or damaged row counts as a new one.
    pub fn read(text: Option<&String>) -> Self {
        text.and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or_default()
    }

    /// Returns JSON in ASCII, as stores demand it.
    pub fn text(&self) -> String {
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
