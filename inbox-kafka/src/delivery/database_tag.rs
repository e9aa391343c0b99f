//! [`DatabaseTag`] records in the commit metadata which application database a partition's acks belong to.
//!
//! Checkpoints use the tag to tell messages that another database processed from messages that their own database lost.

use std::fmt::{self, Write};

const PREFIX: &str = "inbox-database:";

/// The name of an application database, stored inline and zero-padded so that `Commit` can be `Copy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DatabaseName([u8; 32]);

impl DatabaseName {
    /// Returns `None` unless `name` consists of 1 to 32 ASCII letters and digits.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let mut bytes = [0; 32];
        bytes.get_mut(..name.len())?.copy_from_slice(name.as_bytes());
        let is_word = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric());
        is_word.then_some(Self(bytes))
    }
}

impl fmt::Display for DatabaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut letters = self.0.iter().take_while(|byte| **byte != 0);
        letters.try_for_each(|letter| f.write_char(char::from(*letter)))
    }
}

/// Identifies the application database that a partition's most recent acks belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DatabaseTag {
    pub(crate) database: DatabaseName,
    /// All acks at or above this offset belong to `database`.
    pub(crate) own_since: i64,
    /// The offset at which acks belonging to a different database end, or zero if we know of none.
    pub(crate) foreign_until: i64,
}

impl DatabaseTag {
    /// Parses one field of the commit metadata. Returns `None` if the field is not a database tag.
    pub(crate) fn parse(word: &str) -> Option<Self> {
        let mut parts = word.strip_prefix(PREFIX)?.splitn(3, ':');
        Some(Self {
            database: DatabaseName::parse(parts.next()?)?,
            own_since: parts.next()?.parse().ok()?,
            foreign_until: parts.next()?.parse().ok()?,
        })
    }

    /// Returns the tag to use when `database` starts acking at `offset`. The `earlier` tag stays unchanged if it
    /// already names that database.
    pub(crate) fn after(earlier: Option<Self>, offset: i64, database: DatabaseName) -> Self {
        match earlier {
            Some(same) if same.database == database => same,
            other => Self {
                database,
                own_since: offset,
                foreign_until: other.map_or(0, |_| offset),
            },
        }
    }

    /// Clamps the tag to a commit whose fully acknowledged range is `since..offset`. `own_since` ends up in
    /// `since..=offset`, and `foreign_until` in `0..=own_since`.
    pub(crate) fn clamped(self, since: i64, offset: i64) -> Self {
        let own_since = self.own_since.max(since).min(offset);
        Self {
            own_since,
            foreign_until: self.foreign_until.max(0).min(own_since),
            ..self
        }
    }
}

impl fmt::Display for DatabaseTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}:{}:{}", self.database, self.own_since, self.foreign_until)
    }
}
