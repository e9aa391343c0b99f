//! The id of a message whose producer has given its id to another message too.

use inbox_core::{Claim, Delivery, Error, ErrorKind, Fingerprint, MessageId, Result, Transactions, for_consumers};

use crate::engine::job::{Job, collision_id};
use crate::engine::options::Options;
use crate::engine::parts::Shard;
use crate::engine::parts::commits::NextTransactions;
use crate::engine::store::{AnyInbox, AnyTx, begin_own, may_have_records};

/// Gives a message whose id is taken an id of its own, which is the same for all its deliveries. This is part of the stored
/// format.
pub(super) fn assign_collision_id(job: &mut Job) -> Result<()> {
    let message = &mut job.pending.message;
    let fingerprint = Fingerprint::of(&message.payload);
    message.id = collision_id(message.id, fingerprint)?;
    if let Some(id) = &mut job.aliases.alternate_id {
        *id = collision_id(*id, fingerprint)?;
    }
    Ok(())
}

/// Returns the error of a separated message's dead letter. Only a consumer that compares payloads calls [`restore_collision_ids`].
pub(super) fn dead_letter_error(mismatch: &Error) -> Error {
    let text = format!(
        "{mismatch}. While a copy of this message can still arrive, neither remove `compare_payloads` nor add \
         `ignore_payloads`: the copy would count as new once the first message's record is purged"
    );
    Error::new(mismatch.kind(), text)
}

/// Separates the messages that an earlier delivery has separated. Their plain id no longer shows that once its record,
/// which is older than theirs, is purged.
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
    // Such a store pays round trips for each transaction. Others can need one for each id, and would lose by sharing.
    if inbox.store().can_begin_early() {
        shard.lookup_batcher.find(ids, query).await
    } else {
        query(ids).await
    }
}

/// Uses up the empty transaction `tx`, because a claim that is rolled back is the one exact look that every store has.
async fn find_recorded(inbox: &AnyInbox, tx: AnyTx, mut ids: Vec<MessageId>) -> Result<Vec<MessageId>> {
    // A second claim of an id would find this transaction's own record.
    ids.sort_unstable();
    ids.dedup();
    let deliveries: Vec<Delivery> = ids.iter().copied().map(Delivery::new).collect();
    // This one has its own counts, so the application does not see these claims as messages.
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
            // Its record is unfinished.
            Err(error) if error.may_have_effects() => recorded.push(id),
            Err(error) => return Err(error),
        }
    }
    Ok(recorded)
}

/// Returns the ids that [`assign_collision_id`] would give. A process from before a switch to ordered ids has recorded only one of them.
fn collision_ids(job: &Job) -> Result<Vec<MessageId>> {
    let message = job.message();
    let fingerprint = Fingerprint::of(&message.payload);
    let ids = [message.id].into_iter().chain(job.aliases.alternate_id);
    ids.map(|id| collision_id(id, fingerprint)).collect()
}
