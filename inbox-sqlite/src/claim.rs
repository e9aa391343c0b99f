//! The statements for claims and answers.

use super::names::Names;

/// Writes and reads records.
pub(crate) struct Claims {
    pub(crate) claim: String,
    pub(crate) find: String,
    pub(crate) write_answer: String,
    pub(crate) find_answer: String,
}

impl Claims {
    pub(super) fn new(names: &Names) -> Self {
        let Names { table, .. } = names;
        Self {
            // The statement names the conflict target, so that a violation of another constraint is an error and not a duplicate.
            claim: format!(
                "INSERT INTO {table} (event_id, consumer_group, fingerprint) VALUES (?1, ?2, ?3)
                 ON CONFLICT (event_id, consumer_group) DO NOTHING"
            ),
            find: format!("SELECT processed_at, fingerprint FROM {table} WHERE event_id = ?1 AND consumer_group = ?2"),
            write_answer: format!("UPDATE {table} SET answer = ?3 WHERE event_id = ?1 AND consumer_group = ?2"),
            find_answer: format!("SELECT answer FROM {table} WHERE event_id = ?1 AND consumer_group = ?2"),
        }
    }
}
