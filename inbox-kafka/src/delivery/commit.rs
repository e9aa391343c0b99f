//! [`Commit`]: an offset of the group, and what its metadata says.

use super::crashes::CrashMarker;
use super::database_tag::DatabaseTag;

const SINCE_PREFIX: &str = "inbox-since:";

/// What Kafka keeps for the next owner of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Commit {
    /// The next owner begins here.
    pub(crate) offset: i64,
    /// From here up to `offset`, only acknowledgements have moved the group.
    pub(crate) since: i64,
    pub(crate) tag: Option<DatabaseTag>,
    pub(crate) marker: Option<CrashMarker>,
}

impl Commit {
    /// An offset without a mark is that of a tool or an older version, and says nothing about the messages before it.
    pub(crate) fn parse(offset: i64, metadata: &str) -> Self {
        let since = |word: &str| {
            let (since, end) = word.strip_prefix(SINCE_PREFIX)?.split_once("..")?;
            // Some tools keep the metadata when they change the offset.
            (since.parse().ok()).filter(|since| end.parse() == Ok(offset) && (0..=offset).contains(since))
        };
        let since = metadata.split(' ').find_map(since);
        let fits = |tag: &DatabaseTag| since.is_some_and(|since| tag.clamped(since, offset) == *tag);
        Self {
            offset,
            since: since.unwrap_or(offset),
            tag: metadata.split(' ').find_map(DatabaseTag::parse).filter(fits),
            marker: metadata.split(' ').find_map(CrashMarker::parse),
        }
    }

    /// Older versions take this for the metadata of another program, or ignore the words that they do not know.
    pub(crate) fn metadata(&self) -> String {
        let marker = self.marker.map(|marker| format!(" {marker}")).unwrap_or_default();
        let tag = self.tag.map(|word| format!(" {word}")).unwrap_or_default();
        format!("{SINCE_PREFIX}{}..{}{marker}{tag}", self.since, self.offset)
    }
}
