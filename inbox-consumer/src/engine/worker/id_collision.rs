//! Handles a producer reusing one id for different payloads. The later message is dead-lettered under a *collision id*,
//! derived from the reused id and the payload's fingerprint.

use inbox_core::{Claim, Delivery, Error, ErrorKind, Fingerprint, MessageId, Result, Transactions, for_consumers};

use crate::engine::job::{Job, collision_id};
use crate::engine::options::Options;
use crate::engine::parts::Shard;
use crate::engine::parts::commits::NextTransactions;
use crate::engine::store::{AnyInbox, AnyTx, begin_own, may_have_records};

/// Replaces the message's reused id with its collision id, which is the same for every delivery of the message. The
/// derivation is part of the stored format.
pub(super) fn assign_collision_id(job: &mut Job) -> Result<()> {
    let message = &mut job.pending.message;
    let fingerprint = Fingerprint::of(&message.payload);
    message.id = collision_id(message.id, fingerprint)?;
    if let Some(id) = &mut job.aliases.alternate_id {
        *id = collision_id(*id, fingerprint)?;
    }
    Ok(())
}

/// Returns the dead letter's error for a message with a reused id. The text tells operators to keep comparing payloads,
/// because [`restore_collision_ids`] runs only while that is enabled.
pub(super) fn dead_letter_error(mismatch: &Error) -> Error {
    let text = format!(
        "{mismatch}. While a copy of this message can still arrive, neither remove `compare_payloads` nor add \
         `ignore_payloads`: the copy would count as new once the first message's record is purged"
    );
    Error::new(mismatch.kind(), text)
}

/// Switches a job to its collision id if an earlier delivery was already recorded under that id.
///
/// Claiming the original id is not enough to detect this. Its record is older and is purged first, after which the
/// redelivery would count as new.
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
    let tx = match next.take().await {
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
    // Batch lookups across workers only if the store pays round trips per transaction, as `can_begin_early` indicates.
    // Other stores may need a round trip per id, so batching would slow them down.
    if inbox.store().can_begin_early() {
        shard.lookup_batcher.find(ids, query).await
    } else {
        query(ids).await
    }
}

/// Returns the `ids` that have a record, by claiming them in the empty transaction `tx` and rolling back. That is the
/// only exact lookup that every store supports.
async fn find_recorded(inbox: &AnyInbox, tx: AnyTx, mut ids: Vec<MessageId>) -> Result<Vec<MessageId>> {
    // A second claim of an id would find this transaction's own record.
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
            // The id has an unfinished record.
            Err(error) if error.may_have_effects() => recorded.push(id),
            Err(error) => return Err(error),
        }
    }
    Ok(recorded)
}

/// Returns the ids that [`assign_collision_id`] would assign. During a switch to ordered ids there are two, and a
/// process from before the switch will have recorded only one.
fn collision_ids(job: &Job) -> Result<Vec<MessageId>> {
    let message = job.message();
    let fingerprint = Fingerprint::of(&message.payload);
    let ids = [message.id].into_iter().chain(job.aliases.alternate_id);
    ids.map(|id| collision_id(id, fingerprint)).collect()
}
