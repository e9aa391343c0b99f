//! [`DatabaseTag`]: for which database the acknowledgements below an offset were made.

use std::fmt::{self, Write};

const PREFIX: &str = "inbox-database:";

/// The name of a database. It is kept in place, so that commits stay `Copy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DatabaseName([u8; 32]);

impl DatabaseName {
    /// Returns `None` unless `name` is a word of at most 32 letters and digits.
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

/// Names the database of a partition's latest acknowledgements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DatabaseTag {
    pub(crate) database: DatabaseName,
    /// From here on, all acknowledgements were for this database.
    pub(crate) own_since: i64,
    /// Acknowledgements for another database have moved the group to here. Zero if none are known.
    pub(crate) foreign_until: i64,
}

impl DatabaseTag {
    /// Returns `None` for other words of the metadata.
    pub(crate) fn parse(word: &str) -> Option<Self> {
        let mut parts = word.strip_prefix(PREFIX)?.splitn(3, ':');
        Some(Self {
            database: DatabaseName::parse(parts.next()?)?,
            own_since: parts.next()?.parse().ok()?,
            foreign_until: parts.next()?.parse().ok()?,
        })
    }

    /// Returns the signature of a database that continues after the `earlier` acknowledgements, which end at `offset`.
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

    /// Returns what this says if the group is at `offset`, and only acknowledgements have moved it from `since` on.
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
