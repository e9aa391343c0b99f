//! [`DatabaseTag`] records, in an offset commit's metadata, which application database processed the messages.
//!
//! Suppose that a message was acked, but our database has no record of it. Either our database lost the record, for
//! example in a restore, or a consumer with a different database processed the message. The tag lets the consumer tell
//! the two cases apart.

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

/// Names the application database in which a partition's most recently acked messages were processed. Stored in the
/// offset commit's metadata.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DatabaseTag {
    pub(crate) database: DatabaseName,
    /// Every acked message at or above this offset was processed in `database`.
    pub(crate) own_since: i64,
    /// If the partition was previously consumed into a different database, the offset at which that ended. Zero if we
    /// know of no other database.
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

    /// Returns a tag which says that messages from `offset` onward are processed in `database`. If the partition's
    /// `earlier` tag already names `database`, returns that tag unchanged.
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

    /// Limits the tag's offsets to what a commit can vouch for. `since..offset` is the range in which the commit says
    /// that every message was acked.
    ///
    /// - `own_since` is clamped to `since..=offset`.
    /// - `foreign_until` is clamped to `0..=own_since`.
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
