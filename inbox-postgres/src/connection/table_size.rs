//! [`TableSize`]: makes the server plan again when a table has grown.
//!
//! The server keeps the plan of a prepared statement, and one for an empty table reads all rows. So statements return the size
//! of their table, and their text changes with it, which makes them new statements.

use parking_lot::Mutex;

/// Changes whenever the table has grown by a factor of 8, or has shrunk by much.
#[derive(Default)]
pub(crate) struct TableSize(Mutex<SizeTag>);

#[derive(Clone, Copy, Default)]
struct SizeTag {
    class: u32,
    /// The statement that finds a table emptied has just been planned for that, so its text must not return when the table grows
    /// again. A few eras are enough, because the server drops all plans each time. Some drivers never drop a statement.
    era: u8,
}

const ERAS: u8 = 3;

fn class(bytes: i64) -> u32 {
    const SMALL: i64 = 32 * 1024;
    (bytes / SMALL).max(1).ilog(8)
}

impl TableSize {
    pub(crate) fn set(&self, bytes: i64) {
        let mut tag = self.0.lock();
        // A size that is only a little lower can be from a slower statement.
        if class(bytes.saturating_mul(4)) < tag.class {
            tag.class = 0;
            tag.era = (tag.era + 1) % ERAS;
        }
        tag.class = tag.class.max(class(bytes));
    }

    /// Returns the text of a statement for the current size.
    pub(crate) fn tag(&self, sql: &str) -> String {
        let SizeTag { class, era } = *self.0.lock();
        format!("{sql} /* size {class}, era {era} */")
    }
}
