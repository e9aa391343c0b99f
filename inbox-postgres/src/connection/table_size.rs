//! [`TableSize`] forces the server to replan prepared statements when a table's size changes.
//!
//! The server caches the plan of a prepared statement, and a plan made for an empty table scans every row. Our
//! statements therefore also return the size of their table. We append an SQL comment derived from that size, and the
//! changed text is prepared and planned as a new statement.

use parking_lot::Mutex;

/// Turns a table's size into a *tag*, an SQL comment that we append to statements. A new tag makes the server plan a
/// statement again. The tag changes when the table grows by a factor of 8 or shrinks substantially.
#[derive(Default)]
pub(crate) struct TableSize(Mutex<SizeTag>);

#[derive(Clone, Copy, Default)]
struct SizeTag {
    class: u32,
    /// Incremented when the table shrinks, so that a table that grows back gets a different SQL text than before.
    ///
    /// Suppose a large table is emptied. The server discards its cached plans, and replans our next statement for the
    /// empty table. That statement's text still has the large `class`. If we reused the text once the table is large
    /// again, we would get the plan for the empty table.
    ///
    /// Wraps around at [`ERAS`], because some drivers never deallocate prepared statements. Reusing an older era is
    /// safe, since the server has discarded its plans when the table shrank again.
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
        // Only treat the table as shrunk if its size dropped a lot. Concurrent statements report sizes out of order, so
        // a slightly smaller size may just be outdated.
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
