//! Handles a producer that sends two different payloads with the same id.
//!
//! The second message becomes a dead letter. Its id is already in use, so we store it under a *collision id*, which we
//! derive from that id and a hash of the payload.

use inbox_core::{Claim, Delivery, Error, ErrorKind, Fingerprint, MessageId, Result, Transactions, for_consumers};

use crate::engine::job::{Job, collision_id};
use crate::engine::options::Options;
use crate::engine::parts::Shard;
use crate::engine::parts::commits::NextTransactions;
use crate::engine::store::{AnyInbox, AnyTx, begin_own, may_have_records};

/// Gives the message a new id, because a message with a different payload already uses its current one.
///
/// The new *collision id* is derived from the old id and the payload, so every redelivery gets the same one. Collision
/// ids are stored, so the derivation must never change.
pub(super) fn assign_collision_id(job: &mut Job) -> Result<()> {
    let message = &mut job.pending.message;
    let fingerprint = Fingerprint::of(&message.payload);
    message.id = collision_id(message.id, fingerprint)?;
    if let Some(id) = &mut job.aliases.alternate_id {
        *id = collision_id(*id, fingerprint)?;
    }
    Ok(())
}

/// Returns the error to store with a message that became a dead letter because it reused another message's id.
///
/// The text tells operators to leave payload comparison on. Only then does [`restore_collision_ids`] run, which
/// recognizes redeliveries of this message.
pub(super) fn dead_letter_error(mismatch: &Error) -> Error {
    let text = format!(
        "{mismatch}. While a copy of this message can still arrive, neither remove `compare_payloads` nor add \
         `ignore_payloads`: the copy would count as new once the first message's record is purged"
    );
    Error::new(mismatch.kind(), text)
}

/// Recognizes redeliveries of messages that were dead-lettered for reusing an id, and gives each the id that its dead
/// letter was stored under (its *collision id*).
///
/// Suppose that message B reuses the id of message A, and is recorded under a collision id. A's record is older, so it
/// is purged first. A redelivery of B that claimed only the original id would then look new, and would run.
pub(super) async fn restore_collision_ids(
    shard: &Shard,
    options: &Options,
    next: &NextTransactions,
    jobs: Vec<&mut Job>,
) -> Result<()> {
    let inbox = &shard.inbox;
    let ids_per_job = jobs.iter().map(|job| collision_ids(job)).collect::<Result<Vec<_>>>()?;
    let mut candidates = ids_per_job.concat();
    if options.looks_up_before_claim() {
        candidates = look_up(shard, candidates).await?;
    }
    if candidates.is_empty() {
        return Ok(());
    }
    let tx = match next.take(&[]).await {
        Some(tx) => tx?,
        None => begin_own(inbox).await?,
    };
    let recorded = find_recorded(inbox, tx, candidates).await?;
    for (job, ids) in jobs.into_iter().zip(ids_per_job) {
        if ids.iter().any(|id| recorded.contains(id)) {
            assign_collision_id(job)?;
        }
    }
    Ok(())
}

/// Returns the ids that may have a record.
async fn look_up(shard: &Shard, ids: Vec<MessageId>) -> Result<Vec<MessageId>> {
    let inbox = &shard.inbox;
    let query = |ids: Vec<MessageId>| async move { may_have_records(inbox, inbox.group(), &ids).await };
    // Combining the lookups of several workers helps only if the store can check many ids in one round trip. We take
    // `can_begin_early` as the sign of such a store. Other stores may need a round trip per id, so a combined lookup
    // would be slower.
    if inbox.store().can_begin_early() {
        shard.lookup_batcher.find(ids, query).await
    } else {
        query(ids).await
    }
}

/// Returns the `ids` that have a record, by claiming them in the empty transaction `tx` and rolling back. That is the
/// only exact lookup that every store supports.
async fn find_recorded(inbox: &AnyInbox, tx: AnyTx, mut ids: Vec<MessageId>) -> Result<Vec<MessageId>> {
    // Claim each id only once. A second claim would mistake the first claim for an existing record.
    ids.sort_unstable();
    ids.dedup();
    let deliveries: Vec<Delivery> = ids.iter().copied().map(Delivery::new).collect();
    // Use a new inbox handle with separate counters, so that these claims do not show up in the application's
    // statistics.
    let uncounted = inbox.for_group(inbox.group().clone())?;
    let (tx, claims) = for_consumers::claim(&uncounted, tx, &deliveries).await?;
    for_consumers::roll_back(inbox, tx).await?;

    let mut recorded = Vec::new();
    for (id, claim) in ids.into_iter().zip(claims) {
        match claim {
            Ok(Claim::New) => {}
            Ok(Claim::InFlight(_)) => {
                return Err(Error::new(
                    ErrorKind::InFlight,
                    "another transaction has a copy of this message",
                ));
            }
            Ok(Claim::Duplicate(_)) => recorded.push(id),
            // The id has a record, which a handler left unfinished by running its own `COMMIT`.
            Err(error) if error.may_have_effects() => recorded.push(id),
            Err(error) => return Err(error),
        }
    }
    Ok(recorded)
}

/// Returns the ids that [`assign_collision_id`] would give this job.
///
/// While the group migrates between id formats, there is one id for each format. We need both, because a process from
/// before the migration recorded only the old format.
fn collision_ids(job: &Job) -> Result<Vec<MessageId>> {
    let message = job.message();
    let fingerprint = Fingerprint::of(&message.payload);
    let ids = [message.id].into_iter().chain(job.aliases.alternate_id);
    ids.map(|id| collision_id(id, fingerprint)).collect()
}
