//! Statements on the checkpoints table. `$1` is the group.

use crate::connection::columns;
use crate::schema::catalog::{has_checkpoints, timeline, with_hidden_rows};
use crate::schema::{Names, regclass};

columns! { status_row { IS_STANDBY, HAS_TABLE, MAY_READ, MAY_CHANGE, HIDES_ROWS, NOW, TIMELINE } }
columns! { checkpoint_row { NAME, VALUE } }

#[derive(Debug)]
pub(crate) struct CheckpointsSql {
    /// Returns a [`status_row`]. Its `NOW` column is in microseconds since the Unix epoch.
    pub(crate) state: String,
    /// Returns the checkpoints whose name starts with the prefix `$2`.
    pub(crate) read: String,
    /// `insert`, `update` and `delete` are compare-and-swap statements that return a row on success. The arguments
    /// after the group are:
    ///
    /// - the checkpoint's name
    /// - the expected timeline (a value that changes whenever the database may have lost commits)
    /// - the expected value, except for `insert`
    /// - the new value, except for `delete`
    pub(crate) insert: String,
    pub(crate) update: String,
    pub(crate) delete: String,
    /// Changes a record's `processed_at` if it has the expected value. Arguments: the id, and the expected and new
    /// times in microseconds. Returns the stored time.
    pub(crate) redate: String,
}

impl CheckpointsSql {
    pub(super) fn new(names: &Names) -> Self {
        let table = &names.checkpoints;
        let id = regclass(table);
        let timeline = timeline(&id, &regclass(&names.table));
        let may = |privilege| format!("has_table_privilege({id}::oid, '{privilege}') IS TRUE");
        let is_expected = format!("consumer_group = $1 AND name = $2 AND {timeline} = $3 AND value = $4");
        Self {
            state: format!(
                "SELECT pg_is_in_recovery()::text, ({exists})::text, ({may_read})::text, ({may_change})::text,
                     CASE WHEN row_security_active({id}::oid) THEN EXISTS ({hidden}) ELSE false END::text,
                     (extract(epoch FROM clock_timestamp()) * 1000000)::bigint, {timeline}",
                exists = has_checkpoints(names),
                may_read = may("SELECT"),
                may_change = ["INSERT", "UPDATE", "DELETE"].map(may).join(" AND "),
                hidden = with_hidden_rows(&id),
            ),
            // `~` sorts after every character that a name can contain, so this range is a prefix match.
            read: format!(
                "SELECT name, value FROM {table} WHERE consumer_group = $1 AND name >= $2 AND name < $2 || '~'"
            ),
            insert: format!(
                "INSERT INTO {table} (consumer_group, name, value) SELECT $1, $2, $4 WHERE {timeline} = $3
                 ON CONFLICT (consumer_group, name) DO NOTHING RETURNING name"
            ),
            update: format!("UPDATE {table} SET value = $5 WHERE {is_expected} RETURNING name"),
            delete: format!("DELETE FROM {table} WHERE {is_expected} RETURNING name"),
            redate: format!(
                "UPDATE {records} SET processed_at = processed_at + ($4::bigint - $3::bigint) * interval '1 microsecond'
                 WHERE consumer_group = $1 AND event_id = $2 AND {time} = $3::bigint RETURNING {time}",
                records = names.table,
                time = "(extract(epoch FROM processed_at) * 1000000)::bigint",
            ),
        }
    }
}
