//! [`Commit`] is a committed offset together with the state that we store in its metadata string.

use super::crashes::CrashMarker;
use super::database_tag::DatabaseTag;

const SINCE_PREFIX: &str = "inbox-since:";

/// A partition's committed offset and metadata, which Kafka stores for the partition's next owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Commit {
    /// The offset at which the next owner resumes reading.
    pub(crate) offset: i64,
    /// Start of the fully acknowledged range: from `since` to `offset`, the committed offset advanced only through
    /// acks, not through an offset reset or deleted messages.
    pub(crate) since: i64,
    pub(crate) tag: Option<DatabaseTag>,
    pub(crate) marker: Option<CrashMarker>,
}

impl Commit {
    /// Parses a committed offset's metadata. An offset without a valid `inbox-since` range was committed by an external
    /// tool or an older version of this library, so we assume nothing about earlier messages.
    pub(crate) fn parse(offset: i64, metadata: &str) -> Self {
        let since = |word: &str| {
            let (since, end) = word.strip_prefix(SINCE_PREFIX)?.split_once("..")?;
            // Some tools change the offset but keep the old metadata, so the range must end at the current offset.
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

    /// Formats the metadata as space-separated fields. Older versions of this library can still read the commit: they
    /// either treat the string as another application's metadata, or skip the fields that they do not know.
    pub(crate) fn metadata(&self) -> String {
        let marker = self.marker.map(|marker| format!(" {marker}")).unwrap_or_default();
        let tag = self.tag.map(|word| format!(" {word}")).unwrap_or_default();
        format!("{SINCE_PREFIX}{}..{}{marker}{tag}", self.since, self.offset)
    }
}
