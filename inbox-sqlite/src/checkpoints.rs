//! The statements for checkpoints. `?1` is the group, and `?2` the name or its beginning.

use super::names::{NOW, Names};

pub(crate) struct Checkpoints {
    pub(crate) create: String,
    pub(crate) now: String,
    pub(crate) read: String,
    pub(crate) find: String,
    pub(crate) write: String,
    pub(crate) delete: String,
    /// Takes the id of a record instead of a name, and its expected and its new time.
    pub(crate) redate: String,
}

impl Checkpoints {
    pub(super) fn new(Names { checkpoints, table, .. }: &Names) -> Self {
        Self {
            create: format!(
                "CREATE TABLE IF NOT EXISTS {checkpoints} ( -- how far each group has got in the broker's log
    consumer_group TEXT NOT NULL,
    name           TEXT NOT NULL,
    value          TEXT NOT NULL,
    PRIMARY KEY (consumer_group, name)
) STRICT;
"
            ),
            now: format!("SELECT {NOW}"),
            // `~` comes after all characters of names.
            read: format!(
                "SELECT name, value FROM {checkpoints} WHERE consumer_group = ?1 AND name >= ?2 AND name < ?2 || '~'"
            ),
            find: format!("SELECT value FROM {checkpoints} WHERE consumer_group = ?1 AND name = ?2"),
            write: format!(
                "INSERT INTO {checkpoints} (consumer_group, name, value) VALUES (?1, ?2, ?3)
                 ON CONFLICT (consumer_group, name) DO UPDATE SET value = ?3"
            ),
            delete: format!("DELETE FROM {checkpoints} WHERE consumer_group = ?1 AND name = ?2"),
            redate: format!(
                "UPDATE {table} SET processed_at = ?4 WHERE consumer_group = ?1 AND event_id = ?2 AND processed_at = ?3"
            ),
        }
    }
}
