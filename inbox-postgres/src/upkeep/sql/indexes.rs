//! The indexes that this version needs on the pending table, and how to recognize them in the catalog.

use crate::schema::{Names, literal, regclass};

// The queue's statements repeat these exactly, and `pending/sql/fragments.sql` says why they have this form.
const POSIX: &str = "COLLATE \"POSIX\"";
const IS_QUEUED: &str = "state NOT IN ('dead', 'discarded', 'leased')";
const IS_RUNNING: &str = "(state = 'running') IS TRUE";

fn is_visible(state: &str) -> String {
    format!("state {POSIX} = '{state}' AND NOT is_behind")
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Index {
    Due,
    List,
    Ready,
    Expiry,
    Queued,
    Running,
}

impl Index {
    pub(crate) const ALL: [Self; 6] = [
        Self::Due,
        Self::List,
        Self::Ready,
        Self::Expiry,
        Self::Queued,
        Self::Running,
    ];

    /// Returns the suffix of the index's name.
    pub(crate) const fn suffix(self) -> &'static str {
        match self {
            Self::Due => "due",
            Self::List => "list",
            Self::Ready => "ready",
            Self::Expiry => "expiry",
            Self::Queued => "queued",
            Self::Running => "running",
        }
    }

    fn columns(self) -> String {
        match self {
            Self::Due => "consumer_group, state, available_at".into(),
            Self::List => "consumer_group, created_at, event_id".into(),
            Self::Ready => format!("consumer_group {POSIX}, lane {POSIX}, available_at"),
            Self::Expiry => format!("consumer_group {POSIX}, available_at"),
            Self::Queued | Self::Running => format!("consumer_group {POSIX}, ordering_key {POSIX}, position"),
        }
    }

    pub(crate) fn create(self, names: &Names) -> String {
        let columns = self.columns();
        let definition = match self {
            Self::Due => format!(" ({columns})\n    WHERE state IN ('dead', 'discarded', 'leased')"),
            Self::List => format!(" ({columns}) WITH (fillfactor = 45)"),
            Self::Ready => format!("\n    ({columns})\n    WHERE {}", is_visible("waiting")),
            Self::Expiry => format!("\n    ({columns})\n    WHERE {}", is_visible("running")),
            Self::Queued => format!("\n    ({columns})\n    WHERE ordering_key IS NOT NULL AND {IS_QUEUED}"),
            Self::Running => format!("\n    ({columns})\n    WHERE ordering_key IS NOT NULL AND {IS_RUNNING}"),
        };
        let (name, pending) = (names.index(self.suffix()), &names.pending);
        format!("CREATE INDEX IF NOT EXISTS {name} ON {pending}{definition};")
    }

    /// Returns one line of SQL that drops and recreates the index. `schema` is the table's quoted schema. Without it,
    /// `DROP INDEX` could hit another inbox's index on the `search_path`.
    pub(crate) fn repair(self, names: &Names, schema: &str) -> String {
        let create = self.create(names).replace("\n    ", " ");
        format!("DROP INDEX IF EXISTS {schema}.{}; {create}", names.index(self.suffix()))
    }

    /// Returns a word that an existing index's `WHERE` clause must contain to count as this index. We can't compare the
    /// whole clause, because servers format it differently. `Due` requires no word, because early releases created that
    /// index without a `WHERE` clause.
    const fn predicate_keyword(self) -> &'static str {
        match self {
            Self::Due | Self::List => "",
            Self::Ready | Self::Expiry => "is_behind",
            Self::Queued => "discarded",
            Self::Running => "running",
        }
    }
}

/// Returns a query for the suffixes of indexes that are missing, invalid or altered. Indexes are matched by definition
/// instead of by name, because they keep their names when a table is renamed.
pub(crate) fn unusable_indexes(names: &Names) -> String {
    let row = |index: Index| {
        format!(
            "('{}', '{}', '{}')",
            index.suffix(),
            index.columns(),
            index.predicate_keyword()
        )
    };
    format!(
        "SELECT suffix FROM (VALUES {wanted}) AS wanted (suffix, columns, word) WHERE NOT EXISTS (
             SELECT FROM pg_index WHERE indrelid = {pending} AND indisvalid
                 AND strpos(coalesce(pg_get_expr(indpred, indrelid), ' '), word) > 0 AND columns = {})",
        columns_of_index(),
        wanted = Index::ALL.map(row).join(", "),
        pending = regclass(&names.pending),
    )
}

/// Returns statements for a `DO` block that drop the pending table's indexes from before schema version 4:
///
/// - `ready`, which had no lane
/// - `order`, which no query needs
pub(super) fn drop_old_indexes(names: &Names) -> String {
    format!(
        "\
EXECUTE coalesce((SELECT 'DROP INDEX ' || string_agg(indexrelid::regclass::text, ', ')
    FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
    WHERE indrelid = {pending} AND (relname IN ({ready}, {order})
        OR {columns} = 'consumer_group {POSIX}, state {POSIX}, available_at')), '');",
        pending = regclass(&names.pending),
        ready = literal(&format!("{}_ready", names.base)),
        order = literal(&format!("{}_order", names.base)),
        columns = columns_of_index(),
    )
}

/// Returns an expression for the columns of a row of `pg_index`, in the form of [`Index::columns`].
fn columns_of_index() -> String {
    format!(
        "(SELECT string_agg(attname || CASE collname WHEN 'POSIX' THEN ' {POSIX}' ELSE '' END, ', ' ORDER BY rank)
          FROM unnest(indkey::int2[], indcollation::oid[]) WITH ORDINALITY AS part (number, collation_id, rank)
          JOIN pg_attribute ON attrelid = indrelid AND attnum = number
          LEFT JOIN pg_collation ON pg_collation.oid = collation_id)"
    )
}
