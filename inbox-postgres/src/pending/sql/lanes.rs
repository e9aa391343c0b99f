//! SQL for the [lanes](inbox_core::PendingMessage::lane) that a dequeue lists, and for finding a group's lanes.

use super::fragments::{POSIX, waiting};
use super::placeholder::Placeholder;

/// How a statement receives the lanes to scan. Either way, they are the three arguments after the group: the names, the
/// quotas, and the earliest due times to scan, which are NULL or empty if there is no such bound.
#[derive(Clone, Copy)]
pub(super) enum Listing {
    /// One lane, as scalars. Most dequeues list only the default lane, and arrays would make them 8% slower.
    One,
    /// Any number of lanes, as `text[]` arrays.
    Many,
}

impl Listing {
    /// Returns a `FROM` item `asked (lane, quota, lowest, number)`. The numbers start at 1.
    pub(super) fn asked(self) -> String {
        let lane = Placeholder::GROUP.next();
        let (quota, lowest) = (lane.next(), Placeholder::LANES);
        let rows = match self {
            Self::One => format!("SELECT {lane}::text, {quota}::bigint, {lowest}::bigint, 1"),
            // The subqueries hide the number of lanes from the planner, so that one plan serves all calls.
            Self::Many => format!(
                "SELECT lane, quota::bigint, nullif(lowest, '')::bigint, number
                 FROM unnest((SELECT {lane}::text[]), (SELECT {quota}::text[]), (SELECT {lowest}::text[]))
                     WITH ORDINALITY AS given (lane, quota, lowest, number)"
            ),
        };
        format!("({rows}) AS asked (lane, quota, lowest, number)")
    }
}

/// Returns an expression for the last named lane that has waiting messages and satisfies `condition`, or NULL.
///
/// The scan runs backward, because the index entries of deleted messages collect at the front of each lane.
pub(super) fn last_named(pending: &str, condition: &str) -> String {
    format!(
        "(SELECT p.lane FROM {} AND p.lane {POSIX} > '' AND {condition} AND p.available_at IS NOT NULL
          ORDER BY p.lane {POSIX} DESC LIMIT 1)",
        waiting(pending)
    )
}

#[derive(Debug)]
pub(crate) struct LanesSql {
    /// Returns the last `$2` named lanes that have waiting messages, in descending order.
    pub(crate) last: String,
    /// Like `last`, but only for lanes that sort before `$3`.
    pub(crate) before: String,
}

impl LanesSql {
    pub(super) fn new(pending: &str) -> Self {
        // Jumps from lane to lane with one index lookup each.
        let list = |condition: &str| {
            format!(
                "WITH RECURSIVE found (number, lane) AS (
                     SELECT 1, {first} UNION ALL SELECT number + 1, {next} FROM found WHERE lane IS NOT NULL AND number < $2
                 )
                 SELECT lane FROM found WHERE lane IS NOT NULL AND number <= $2",
                first = last_named(pending, condition),
                next = last_named(pending, &format!("p.lane {POSIX} < found.lane")),
            )
        };
        Self {
            last: list("true"),
            before: list(&format!("p.lane {POSIX} < $3")),
        }
    }
}
