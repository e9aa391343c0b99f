//! Step 5: speed. Nothing here changes what a store does, so the same laws test it.
//!
//! Find out what is expensive in your database. The suite's report shows the time per message:
//! `cargo test -p custom-store conformance_report -- --ignored`.
//!
//! In redb, a commit is expensive, because it waits for the disk. A call inside a transaction is cheap. So this store:
//!
//! - answers an empty take without a commit;
//! - takes several messages of a key at once, up to a number of bytes;
//! - overrides `release_batch`, whose default commits once per message.
//!
//! It keeps the defaults of `try_claim_batch`, `park_batch`, `settle_batch` and `enqueue_batch`, which make one call per
//! message. With a database server, each call is a round trip, so override them with one statement each. And implement
//! `listen`, which this store does not need, because no other process can write to it.

use std::time::SystemTime;

use inbox_core::{ConsumerGroup, PendingState, Take};
use redb::ReadTransaction;

use crate::step1_required::DbResult;
use crate::step2_pending::row::{Row, ticks};
use crate::step2_pending::{BY_TIME, Rows};

/// Consumers poll, so most takes find nothing. A reader can see that without waiting for the writer.
pub(crate) fn has_due_messages(tx: &ReadTransaction, group: &ConsumerGroup, now: SystemTime) -> DbResult<bool> {
    let (group, index) = (group.as_str(), tx.open_table(BY_TIME)?);
    for state in [PendingState::Waiting, PendingState::Running].map(PendingState::as_str) {
        let mut due = index.range((group, state, i64::MIN, 0)..=(group, state, ticks(now), i64::MAX))?;
        if due.next().is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fills what is left of a take with the messages that follow the chosen ones. Otherwise, each message of a busy key would
/// need its own take and its own commit. The first messages of other keys go first, so that a busy key holds no other up.
pub(crate) fn add_followers(rows: &Rows, chosen: &mut Vec<Row>, take: Take) -> DbResult<()> {
    let must_be_alone = |row: &Row| row.is_held() && take.isolates_interrupted;
    for first in chosen.clone().iter().filter(|first| !must_be_alone(first)) {
        let Some(key) = first.queue() else { continue };
        let room = (take.limit as usize - chosen.len()).min((take.per_key as usize).saturating_sub(1));
        let followers = rows.queue(&first.pending.group, key, 1 + room)?.into_iter().skip(1);
        // Stop at the first one that cannot run, or the next would overtake it.
        chosen.extend(followers.take_while(|row| row.is_due(rows.now) && !must_be_alone(row)));
    }
    Ok(())
}
