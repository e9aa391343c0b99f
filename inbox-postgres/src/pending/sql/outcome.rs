//! Statements that store how a message ended.

use crate::claim::write_answer;
use crate::schema::regclass;

#[derive(Debug)]
pub(crate) struct OutcomeSql {
    /// Returns a row if the current role can run `write`.
    pub(crate) may_write: String,
    pub(crate) write: String,
}

impl OutcomeSql {
    pub(super) fn new(table: &str) -> Self {
        Self {
            may_write: format!(
                "SELECT count(*) FROM pg_attribute
                 WHERE attrelid = {} AND attname IN ('event_id', 'consumer_group', 'answer')
                     AND has_column_privilege(attrelid, attnum, CASE attname WHEN 'answer' THEN 'UPDATE' ELSE 'SELECT' END)
                 HAVING count(*) = 3",
                regclass(table)
            ),
            write: write_answer(table),
        }
    }
}
