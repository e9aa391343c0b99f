//! Statements that name the database, because they can run after a handler's `USE`.

use super::pending::Pending;
use super::records::Records;
use super::schema::{Schema, quoted};

pub(crate) struct Qualified {
    pub(crate) use_database: String,
    pub(crate) records: Records,
    pub(crate) pending: Pending,
    /// Whether records have the column `answer`, which a table of another program may lack.
    pub(crate) has_answers: bool,
}

impl Qualified {
    pub(crate) fn new(database: &str, schema: &Schema, has_answers: bool) -> Self {
        let database = quoted(database);
        let [table, pending] = [&schema.table, &schema.pending].map(|table| format!("{database}.{table}"));
        Self {
            use_database: format!("USE {database}"),
            records: Records::new(&table, &pending),
            pending: Pending::new(&pending),
            has_answers,
        }
    }
}
