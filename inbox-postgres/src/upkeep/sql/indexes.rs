//! The indexes of pending messages that this version uses, and how to recognize them.

use crate::pending::sql::fragments::{IS_QUEUED, IS_RUNNING, POSIX};
use crate::schema::{Names, regclass};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Index {
    Due,
    List,
    Ready,
    Queued,
    Running,
}

impl Index {
    pub(crate) const ALL: [Self; 5] = [Self::Due, Self::List, Self::Ready, Self::Queued, Self::Running];

    /// Returns the end of its name.
    pub(crate) const fn suffix(self) -> &'static str {
        match self {
            Self::Due => "due",
            Self::List => "list",
            Self::Ready => "ready",
            Self::Queued => "queued",
            Self::Running => "running",
        }
    }

    fn columns(self) -> String {
        match self {
            Self::Due => "consumer_group, state, available_at".into(),
            Self::List => "consumer_group, created_at, event_id".into(),
            Self::Ready => format!("consumer_group {POSIX}, state {POSIX}, available_at"),
            Self::Queued | Self::Running => format!("consumer_group {POSIX}, ordering_key {POSIX}, position"),
        }
    }

    pub(crate) fn create(self, names: &Names) -> String {
        let columns = self.columns();
        let definition = match self {
            Self::Due => format!(" ({columns})\n    WHERE state IN ('dead', 'discarded', 'leased')"),
            Self::List => format!(" ({columns}) WITH (fillfactor = 45)"),
            Self::Ready => format!("\n    ({columns}) WHERE NOT is_behind"),
            Self::Queued => format!("\n    ({columns})\n    WHERE ordering_key IS NOT NULL AND {IS_QUEUED}"),
            Self::Running => format!("\n    ({columns})\n    WHERE ordering_key IS NOT NULL AND {IS_RUNNING}"),
        };
        let (name, pending) = (names.index(self.suffix()), &names.pending);
        format!("CREATE INDEX IF NOT EXISTS {name} ON {pending}{definition};")
    }

    /// Returns statements on one line that replace whatever index has its name in the table's quoted `schema`.
    /// Without that, they could drop the index of another inbox on the `search_path`.
    pub(crate) fn repair(self, names: &Names, schema: &str) -> String {
        let create = self.create(names).replace("\n    ", " ");
        format!("DROP INDEX IF EXISTS {schema}.{}; {create}", names.index(self.suffix()))
    }

    /// Returns a word of its condition. Each server spells the whole in its own way, and `due` had none in early releases.
    const fn predicate_keyword(self) -> &'static str {
        match self {
            Self::Due | Self::List => "",
            Self::Ready => "is_behind",
            Self::Queued => "discarded",
            Self::Running => "running",
        }
    }
}

/// Returns a query for the suffix of each index that is missing, invalid or different. Names do not count, because the indexes of
/// a renamed table keep theirs.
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
                 AND strpos(coalesce(pg_get_expr(indpred, indrelid), ' '), word) > 0 AND columns = (
                     SELECT string_agg(attname || CASE collname WHEN 'POSIX' THEN ' {POSIX}' ELSE '' END, ', ' ORDER BY rank)
                     FROM unnest(indkey::int2[], indcollation::oid[]) WITH ORDINALITY AS part (number, collation_id, rank)
                     JOIN pg_attribute ON attrelid = indrelid AND attnum = number
                     LEFT JOIN pg_collation ON pg_collation.oid = collation_id))",
        wanted = Index::ALL.map(row).join(", "),
        pending = regclass(&names.pending),
    )
}
