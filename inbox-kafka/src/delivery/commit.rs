//! [`Commit`]: an offset of the group, and what its metadata says.

use super::crashes::Note;
use super::signature::Signature;

const MARK: &str = "inbox-since:";

/// What Kafka keeps for the next owner of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Commit {
    /// The next owner begins here.
    pub(crate) offset: i64,
    /// From here up to `offset`, only acknowledgements have moved the group.
    pub(crate) since: i64,
    pub(crate) signature: Option<Signature>,
    pub(crate) note: Option<Note>,
}

impl Commit {
    /// An offset without a mark is that of a tool or an older version, and says nothing about the messages before it.
    pub(crate) fn parse(offset: i64, metadata: &str) -> Self {
        let since = |word: &str| {
            let (since, end) = word.strip_prefix(MARK)?.split_once("..")?;
            // Some tools keep the metadata when they change the offset.
            (since.parse().ok()).filter(|since| end.parse() == Ok(offset) && (0..=offset).contains(since))
        };
        let since = metadata.split(' ').find_map(since);
        let fits = |signature: &Signature| since.is_some_and(|since| signature.within(since, offset) == *signature);
        Self {
            offset,
            since: since.unwrap_or(offset),
            signature: metadata.split(' ').find_map(Signature::parse).filter(fits),
            note: metadata.split(' ').find_map(Note::parse),
        }
    }

    /// Older versions take this for the metadata of another program, or ignore the words that they do not know.
    pub(crate) fn metadata(&self) -> String {
        let note = self.note.map(|note| format!(" {note}")).unwrap_or_default();
        let signature = self.signature.map(|word| format!(" {word}")).unwrap_or_default();
        format!("{MARK}{}..{}{note}{signature}", self.since, self.offset)
    }
}
