//! [`Commit`] is a committed offset together with the state that we store in its metadata string.

use inbox_core::MessageId;

use super::crashes::CrashMarker;
use super::database_tag::DatabaseTag;

const SINCE_PREFIX: &str = "inbox-since:";
const ACK_PREFIX: &str = "inbox-ack:";

/// A partition's committed offset and metadata, which Kafka stores for the partition's next owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Commit {
    /// The offset at which the next owner resumes reading.
    pub(crate) offset: i64,
    /// Every message in `since..offset` was acked. Messages below `since` may have been skipped instead, because an
    /// operator reset the offset or because Kafka deleted them before we read them.
    pub(crate) since: i64,
    pub(crate) tag: Option<DatabaseTag>,
    /// The highest offset that the last owner acked, and the id that it derived for that message. It shows the next
    /// owner whether they derive ids in the same way. Older versions ignore this field, and do not write it.
    pub(crate) last_ack: Option<(i64, MessageId)>,
    pub(crate) marker: Option<CrashMarker>,
}

impl Commit {
    /// Parses the metadata string that Kafka stores with the committed `offset`.
    ///
    /// We write the range of acked offsets there, such as `inbox-since:0..296`. Old commits and those of external
    /// tools have none. Without a valid range, we cannot tell whether earlier messages were acked or skipped, so the
    /// result has an empty range.
    pub(crate) fn parse(offset: i64, metadata: &str) -> Self {
        let since = |word: &str| {
            let (since, end) = word.strip_prefix(SINCE_PREFIX)?.split_once("..")?;
            // Some tools move the offset but keep the old metadata. If `since..end` does not end at the committed
            // offset, the metadata is stale, so ignore it.
            (since.parse().ok()).filter(|since| end.parse() == Ok(offset) && (0..=offset).contains(since))
        };
        let since = metadata.split(' ').find_map(since);
        let fits = |tag: &DatabaseTag| since.is_some_and(|since| tag.clamped(since, offset) == *tag);
        let last_ack = |word: &str| {
            let (acked, id) = word.strip_prefix(ACK_PREFIX)?.split_once(':')?;
            let acked = acked.parse().ok().filter(|acked| *acked >= 0)?;
            Some((acked, MessageId::from_uuid(id.parse().ok()?).ok()?))
        };
        Self {
            offset,
            since: since.unwrap_or(offset),
            tag: metadata.split(' ').find_map(DatabaseTag::parse).filter(fits),
            last_ack: since.and_then(|_| metadata.split(' ').find_map(last_ack)),
            marker: metadata.split(' ').find_map(CrashMarker::parse),
        }
    }

    /// Formats the string that Kafka stores with the committed offset, as space-separated fields.
    pub(crate) fn metadata(&self) -> String {
        let marker = self.marker.map(|marker| format!(" {marker}")).unwrap_or_default();
        let tag = self.tag.map(|word| format!(" {word}")).unwrap_or_default();
        let ack = self.last_ack.map(|(offset, id)| format!(" {ACK_PREFIX}{offset}:{id}"));
        let ack = ack.unwrap_or_default();
        format!("{SINCE_PREFIX}{}..{}{marker}{tag}{ack}", self.since, self.offset)
    }
}
