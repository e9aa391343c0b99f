//! The tables, their version, and the migrations.

pub(crate) mod fragments;
mod migrations;

use inbox_core::uuid::Uuid;
use inbox_core::{ConsumerGroup, Key, MessageId, Result, SchemaVersion};

use self::fragments::{is_message, literal};

/// The pending table's `COMMENT` is this prefix followed by the schema version. We keep the version there because a
/// comment changes atomically with the `ALTER TABLE`, and reading it needs no extra privilege.
pub(crate) const VERSION_COMMENT: &str = "inbox schema version ";

/// Lets the search for due messages skip those that are queued behind another with the same ordering key. The default
/// suits migrated rows, because ordering does not depend on the column.
const IS_BEHIND: &str = "is_behind      BOOLEAN NOT NULL DEFAULT FALSE";

/// The columns added in schema version 4.
///
/// - `due_lane` is the lane under which `by_turn` lists the message. It is empty for running and marked messages, so
///   that one index lookup finds those in all lanes.
/// - `leased_token` is the token of the last dequeue. Nothing reads it, but the tables of version 0.2.0 have a generated
///   column, `lockout`, that rejects a dequeue which does not write it.
const LANE_COLUMNS: [&str; 4] = [
    "lane           VARBINARY(255) NOT NULL DEFAULT (SPACE(0))",
    "notes          LONGTEXT NOT NULL DEFAULT (SPACE(0))",
    "due_lane       VARBINARY(255) AS (LEFT(lane, IF(state = 'waiting' AND is_behind = 0, 255, 0))) STORED",
    "leased_token   BIGINT DEFAULT (token)",
];

const BY_TURN: &str = "KEY by_turn (consumer_group, state, is_behind, due_lane, available_at, position)";

#[derive(Clone)]
pub(crate) struct Schema {
    /// The quoted name of the records table.
    pub(crate) table: String,
    /// The quoted name of the pending table.
    pub(crate) pending: String,
    /// The quoted name of the checkpoints table.
    pub(crate) checkpoints: String,
    /// A condition that matches the records table in `information_schema`.
    pub(crate) is_table: String,
    /// A condition that matches the pending table in `information_schema`.
    is_pending: String,
}

impl Schema {
    pub(crate) fn new(table: &str) -> Self {
        let stem = table.strip_suffix("_events").unwrap_or(table);
        let pending = format!("{stem}_pending");
        Self {
            table: quoted(table),
            pending: quoted(&pending),
            checkpoints: quoted(&format!("{stem}_checkpoints")),
            is_table: format!("table_schema = DATABASE() AND table_name = {}", text(table)),
            is_pending: format!("table_schema = DATABASE() AND table_name = {}", text(&pending)),
        }
    }

    /// Returns a copy in which the records and pending tables are qualified with `database`, for statements that may
    /// run after a handler has sent `USE`.
    pub(crate) fn in_database(&self, database: &str) -> Self {
        let database = quoted(database);
        Self {
            table: format!("{database}.{}", self.table),
            pending: format!("{database}.{}", self.pending),
            ..self.clone()
        }
    }

    /// Returns a correlated subquery that selects the pending message (alias `p`) for the record aliased `r`.
    pub(crate) fn pending_row(&self) -> String {
        let pending = &self.pending;
        format!("SELECT 1 FROM {pending} p WHERE p.event_id = r.event_id AND p.consumer_group = r.consumer_group")
    }

    /// Returns a condition that is true if the record aliased `r` has no pending message. We use a scalar subquery
    /// because the server may scan all pending messages for `NOT EXISTS`.
    pub(crate) fn not_pending(&self) -> String {
        let pending = &self.pending;
        format!(
            "(SELECT 1 FROM {pending} p FORCE INDEX (PRIMARY) \
              WHERE p.event_id = r.event_id AND p.consumer_group = r.consumer_group) IS NULL"
        )
    }

    /// Creates the records table and the pending table if they do not exist.
    pub(crate) fn create(&self) -> String {
        let Self { table, pending, .. } = self;
        let version = SchemaVersion::CURRENT;
        let lane_columns = LANE_COLUMNS.join(",\n    ");
        // - Groups are VARBINARY, so that they compare byte for byte, including trailing spaces.
        // - Times are DATETIME, because TIMESTAMP ends in 2038. They are in UTC, regardless of the session's time zone.
        // - Empty defaults use SPACE(0), because MariaDB's EMPTY_STRING_IS_NULL mode treats '' as NULL.
        // - `position` is the order in which messages were stored.
        // - `blocked_key` equals the ordering key while the message is waiting or running, and so blocks later messages
        //   with that key.
        format!(
            "\
CREATE TABLE IF NOT EXISTS {table} (
    event_id       BINARY(16) NOT NULL,
    consumer_group VARBINARY(255) NOT NULL,
    processed_at   DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    fingerprint    BINARY(16),
    answer         MEDIUMBLOB,
    PRIMARY KEY (event_id, consumer_group),
    KEY by_age (consumer_group, processed_at)
) ENGINE = InnoDB;
CREATE TABLE IF NOT EXISTS {pending} (
    event_id       BINARY(16) NOT NULL,
    consumer_group VARBINARY(255) NOT NULL,
    message_id     LONGTEXT NOT NULL DEFAULT (SPACE(0)),
    state          ENUM ('waiting', 'running', 'dead', 'discarded', 'leased') NOT NULL,
    attempts       BIGINT NOT NULL,
    error          LONGTEXT NOT NULL DEFAULT (SPACE(0)),
    available_at   DATETIME(6),
    created_at     DATETIME(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
    published_at   DATETIME(6),
    subject        LONGTEXT NOT NULL DEFAULT (SPACE(0)),
    origin         LONGTEXT NOT NULL DEFAULT (SPACE(0)),
    ordering_key   VARBINARY(2000),
    position       BIGINT NOT NULL AUTO_INCREMENT,
    token          BIGINT NOT NULL,
    headers        LONGTEXT NOT NULL DEFAULT ('[]'),
    payload        LONGBLOB NOT NULL DEFAULT (SPACE(0)),
    blocked_key    VARBINARY(2000) AS (IF(state IN ('waiting', 'running'), ordering_key, NULL)) VIRTUAL,
    {IS_BEHIND},
    {lane_columns},
    PRIMARY KEY (event_id, consumer_group),
    UNIQUE KEY by_position (position),
    KEY by_due_time (consumer_group, state, available_at),
    KEY by_ordering_key (consumer_group, blocked_key, position),
    {BY_TURN}
) ENGINE = InnoDB DEFAULT CHARSET = utf8mb4 COMMENT = '{VERSION_COMMENT}{version}';
"
        )
    }

    /// Selects the pending table's comment, and the version that its columns suggest. Selects no row while MariaDB hides
    /// the table or its columns, which it does during parts of an `ALTER TABLE`.
    pub(crate) fn version(&self) -> String {
        let is_pending = &self.is_pending;
        format!(
            "SELECT table_comment, (SELECT CAST(2 + SUM(column_name IN ('is_behind', 'lane')) AS SIGNED) \
                                    FROM information_schema.columns WHERE {is_pending}) AS by_columns \
             FROM information_schema.tables WHERE {is_pending} HAVING by_columns IS NOT NULL"
        )
    }

    /// Returns a query that fails if the server is too old for `SKIP LOCKED`, or if an index needed for dequeuing is
    /// missing.
    pub(crate) fn probe_locks(&self) -> String {
        format!(
            "SELECT 1 FROM {} FORCE INDEX (by_turn, by_ordering_key) LIMIT 0 FOR UPDATE SKIP LOCKED",
            self.pending
        )
    }

    /// Returns queries that fail if an index needed for purging or listing is missing.
    pub(crate) fn probe_indexes(&self) -> [String; 2] {
        [(&self.table, "by_age"), (&self.pending, "by_due_time, by_position")]
            .map(|(table, indexes)| format!("SELECT 1 FROM {table} FORCE INDEX ({indexes}) LIMIT 0"))
    }

    /// Returns no-op statements that fail if the user lacks one of the privileges that the store needs beyond those for
    /// a claim.
    pub(crate) fn probe_privileges(&self, deletes_records: bool) -> Vec<String> {
        let Self { table, pending, .. } = self;
        let matches_nothing = is_message(&ConsumerGroup::internal(), Uuid::nil());
        let mut statements = vec![
            format!("UPDATE {table} SET processed_at = processed_at WHERE {matches_nothing}"),
            format!(
                "INSERT INTO {pending} (event_id, consumer_group, state, attempts, token) \
                     SELECT x'00', x'00', 'dead', 0, 0 FROM DUAL WHERE FALSE"
            ),
            format!("UPDATE {pending} SET token = token WHERE {matches_nothing}"),
            format!("DELETE FROM {pending} WHERE {matches_nothing}"),
        ];
        statements.extend(deletes_records.then(|| format!("DELETE FROM {table} WHERE {matches_nothing}")));
        statements
    }

    /// Selects the greatest position of a pending message.
    pub(crate) fn last_position(&self) -> String {
        format!("SELECT position FROM {} ORDER BY position DESC LIMIT 1", self.pending)
    }

    /// Selects the estimated size in bytes of the records table and its indexes.
    pub(crate) fn size_of_records(&self) -> String {
        format!(
            "SELECT COALESCE(data_length + index_length, 0) FROM information_schema.tables WHERE {}",
            self.is_table
        )
    }

    /// Selects the names of any inbox tables that are actually views.
    pub(crate) fn views(&self) -> String {
        [&self.is_table, &self.is_pending]
            .map(|condition| {
                format!("SELECT table_name FROM information_schema.tables WHERE {condition} AND table_type = 'VIEW'")
            })
            .join(" UNION ALL ")
    }

    /// Selects the connection's current database, and whether the records table has an `answer` column. A missing table
    /// counts as having the column, because `setup` creates it with one.
    pub(crate) fn database(&self) -> String {
        format!(
            "SELECT DATABASE(), COALESCE(MAX(column_name = 'answer'), 1) FROM information_schema.columns WHERE {}",
            self.is_table
        )
    }

    /// Returns a condition that is true if the pending table has this column.
    fn has_column(&self, name: &str) -> String {
        format!(
            "EXISTS (\n    SELECT 1 FROM information_schema.columns\n    WHERE {} AND column_name = '{name}'\n)",
            self.is_pending
        )
    }
}

pub(crate) fn quoted(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

/// Returns a SQL string literal. Text with a backslash is hex-encoded, because the meaning of a backslash depends on
/// `sql_mode`. Other text stays readable.
fn text(text: &str) -> String {
    if text.contains('\\') {
        format!("_utf8mb4 {}", literal(text))
    } else {
        format!("'{}'", text.replace('\'', "''"))
    }
}

/// Returns a key that no message has.
pub(crate) fn unused_key() -> Result<Key> {
    Ok(Key::new(
        ConsumerGroup::new("inbox check")?,
        MessageId::from_uuid(Uuid::new_v4())?,
    ))
}
