//! Statements that write to leased messages, or undo their leases. `$1` is the group, `$2` the ids, and `$3` the tokens.

use super::fragments::{CLOCK, has_id, next_token};
use super::messages::{HAS_LEASE, LEASES};
use crate::transaction::HAS_STANDBYS;

#[derive(Debug)]
pub(crate) struct UpdateSql {
    /// Applies updates, and returns an `updated_row` for each valid lease. The further arguments are `text[]` arrays:
    ///
    /// - the ending: `keep`, `due`, `dead` or `block`
    /// - the delay for `due`
    /// - the attempts, the error, the notes and the lane: empty to keep the stored value, or `=` and the new value
    pub(crate) batch: String,
    /// Ends leases that their caller never received, and restores the messages' state and attempts. `$4` lists the
    /// messages that were interrupted.
    pub(crate) undo: String,
}

impl UpdateSql {
    pub(super) fn new(pending: &str) -> Self {
        let is_leased = format!("{} AND {HAS_LEASE}", has_id("lease.event_id"));
        let token = next_token(CLOCK);
        let [attempts, error, notes, lane] =
            ["attempts", "error", "notes", "lane"].map(|column| format!("substr(nullif(lease.{column}, ''), 2)"));
        Self {
            // `LEASES` explains the subqueries and the `LIMIT`. A dead letter that blocks its ordering key is stored as
            // waiting, without a due time.
            batch: format!(
                "UPDATE {pending} p SET attempts = coalesce({attempts}::bigint, p.attempts),
                     error = coalesce({error}, p.error), notes = coalesce({notes}, p.notes), lane = coalesce({lane}, p.lane),
                     token = CASE ending WHEN 'keep' THEN p.token ELSE {token} END,
                     available_at = CASE ending WHEN 'keep' THEN p.available_at
                         WHEN 'due' THEN clock_timestamp() + delay::bigint * interval '1 microsecond' END,
                     state = CASE WHEN ending = 'keep' OR (ending = 'due' AND p.state = 'leased') THEN p.state
                         WHEN ending = 'due' OR (ending = 'block' AND p.ordering_key IS NOT NULL) THEN 'waiting' ELSE 'dead' END
                 FROM (SELECT * FROM unnest((SELECT $2::uuid[]), (SELECT $3::bigint[]), (SELECT $4::text[]), (SELECT $5::text[]),
                           (SELECT $6::text[]), (SELECT $7::text[]), (SELECT $8::text[]), (SELECT $9::text[]))
                       LIMIT (SELECT cardinality($2))) AS lease (event_id, token, ending, delay, attempts, error, notes, lane)
                 WHERE {is_leased} RETURNING p.event_id, {HAS_STANDBYS}"
            ),
            // Only `acquire` counts an attempt.
            undo: format!(
                "UPDATE {pending} p SET attempts = p.attempts - (p.state = 'leased')::int, token = {token},
                     available_at = clock_timestamp(),
                     state = CASE WHEN p.state = 'running' AND p.event_id <> ALL ($4::uuid[]) THEN 'waiting' ELSE p.state END
                 FROM {LEASES} WHERE {is_leased}"
            ),
        }
    }
}
