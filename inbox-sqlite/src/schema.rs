//! The names that statements are built from.

/// The current time in milliseconds since 1970 (UTC). The simpler `unixepoch('subsec')` needs SQLite 3.42.
pub(crate) const NOW: &str = "CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)";

/// The names of an inbox's tables. All but `plain` are quoted.
pub(crate) struct Names {
    /// The name that the user chose.
    pub(crate) plain: String,
    pub(crate) table: String,
    pub(crate) pending: String,
    /// The index of waiting and running messages by their ordering key.
    pub(crate) by_key: String,
    pub(crate) heads: String,
    pub(crate) checkpoints: String,
    pub(crate) versions: String,
    /// Only schema version 1 has this table.
    pub(crate) dead_letters: String,
}

impl Names {
    pub(super) fn new(table: &str) -> Self {
        let pending = sibling(table, "pending");
        Self {
            plain: table.to_owned(),
            table: quote(table),
            pending: quote(&pending),
            by_key: quote(&format!("{pending}_order")),
            heads: quote(&format!("{pending}_heads")),
            checkpoints: quote(&sibling(table, "checkpoints")),
            versions: quote(&format!("{table}_schema")),
            dead_letters: quote(&format!("{table}_dead_letters")),
        }
    }

    /// Returns the name of an index or a trigger for pending messages.
    pub(crate) fn of_pending(&self, suffix: &str) -> String {
        quote(&format!("{}_{suffix}", sibling(&self.plain, "pending")))
    }
}

/// Returns the name of a table that is named after that of the records.
fn sibling(table: &str, suffix: &str) -> String {
    format!("{}_{suffix}", table.strip_suffix("_events").unwrap_or(table))
}

pub(super) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
