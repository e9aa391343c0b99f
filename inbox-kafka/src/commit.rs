//! [`Commit`]: an offset of the group, and what its metadata says.

use crate::crashes::Note;

const MARK: &str = "inbox-since:";

/// What Kafka keeps for the next owner of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Commit {
    /// The next owner begins here.
    pub(crate) offset: i64,
    /// From here up to `offset`, only acknowledgements have moved the group.
    pub(crate) since: i64,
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
        Self {
            offset,
            since: metadata.split(' ').find_map(since).unwrap_or(offset),
            note: metadata.split(' ').find_map(Note::parse),
        }
    }

    /// Older versions take this for the metadata of another program.
    pub(crate) fn metadata(&self) -> String {
        let Self { offset, since, note } = self;
        let note = note.map(|note| format!(" {note}")).unwrap_or_default();
        format!("{MARK}{since}..{offset}{note}")
    }
}
