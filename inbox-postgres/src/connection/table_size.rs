//! [`TableSize`] forces the server to replan prepared statements when a table's size changes.
//!
//! The server caches the plan of a prepared statement, and a plan made for an empty table scans every row. Our
//! statements therefore also return the size of their table. We append an SQL comment derived from that size, and the
//! changed text is prepared and planned as a new statement.

use parking_lot::Mutex;

/// Tracks a table's size as a tag for SQL text. The tag changes when the table grows by a factor of 8 or shrinks
/// substantially.
#[derive(Default)]
pub(crate) struct TableSize(Mutex<SizeTag>);

#[derive(Clone, Copy, Default)]
struct SizeTag {
    class: u32,
    /// Incremented when the table shrinks. The statement that noticed the shrinking has just been replanned for the
    /// emptied table, so we must not reuse its text when the table grows back.
    ///
    /// Wraps around at [`ERAS`], because some drivers never deallocate prepared statements. A few values are enough,
    /// since the server discards all cached plans each time the table shrinks.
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
        // Ignore a small decrease, which may just be an outdated size reported by a slower concurrent statement.
        if class(bytes.saturating_mul(4)) < tag.class {
            tag.class = 0;
            tag.era = (tag.era + 1) % ERAS;
        }
        tag.class = tag.class.max(class(bytes));
    }

    /// Appends the current size tag to `sql`, as a comment.
    pub(crate) fn tag(&self, sql: &str) -> String {
        let SizeTag { class, era } = *self.0.lock();
        format!("{sql} /* size {class}, era {era} */")
    }
}
