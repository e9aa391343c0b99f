//! The id of a message whose producer has given its id to another message too.

use inbox_core::{Claim, Delivery, Error, ErrorKind, Fingerprint, Result, for_consumers};

use crate::engine::job::{Job, separate_id};
use crate::engine::store::{AnyInbox, AnyTx};

/// Gives a message whose id is taken an id of its own, which is the same for all its deliveries. This is part of the stored
/// format.
pub(super) fn separate(job: &mut Job) -> Result<()> {
    let message = &mut job.pending.message;
    let fingerprint = Fingerprint::of(&message.payload);
    message.id = separate_id(message.id, fingerprint)?;
    if let Some(id) = &mut job.aliases.other_form {
        *id = separate_id(*id, fingerprint)?;
    }
    Ok(())
}

/// Returns the error of a separated message's dead letter. Only a consumer that compares payloads calls [`separate_again`].
pub(super) fn dead_letter_error(mismatch: &Error) -> Error {
    let text = format!(
        "{mismatch}. While a copy of this message can still arrive, neither remove `compare_payloads` nor add \
         `ignore_payloads`: the copy would count as new once the first message's record is purged"
    );
    Error::new(mismatch.kind(), text)
}

/// Separates the messages that an earlier delivery has separated. Their plain id no longer shows that once its record,
/// which is older than theirs, is purged.
///
/// Uses up the empty transaction `tx`, because a claim that is rolled back is the one look that every store has.
pub(super) async fn separate_again(inbox: &AnyInbox, tx: AnyTx, jobs: Vec<&mut Job>) -> Result<()> {
    let deliveries = jobs
        .iter()
        .map(|job| separate_deliveries(job))
        .collect::<Result<Vec<_>>>()?;
    // A second claim of an id would find this transaction's own record.
    let mut distinct = deliveries.concat();
    distinct.sort_by_key(Delivery::id);
    distinct.dedup();
    // This one has its own counts, so the application does not see these claims as messages.
    let uncounted = inbox.for_group(inbox.group().clone())?;
    let (tx, claims) = for_consumers::claim(&uncounted, tx, &distinct).await?;
    for_consumers::roll_back(inbox, tx).await?;

    let mut recorded = Vec::new();
    for (delivery, claim) in distinct.into_iter().zip(claims) {
        match claim {
            Ok(Claim::New) => {}
            Ok(Claim::InFlight(_)) => {
                return Err(Error::new(
                    ErrorKind::InFlight,
                    "another transaction has a copy of this message",
                ));
            }
            Ok(Claim::Duplicate(_)) => recorded.push(delivery),
            // Its record is unfinished.
            Err(error) if error.may_have_effects() => recorded.push(delivery),
            Err(error) => return Err(error),
        }
    }
    for (job, deliveries) in jobs.into_iter().zip(deliveries) {
        if deliveries.iter().any(|delivery| recorded.contains(delivery)) {
            separate(job)?;
        }
    }
    Ok(())
}

/// Returns the ids that [`separate`] would give. A process from before a switch to ordered ids has recorded only one of them.
fn separate_deliveries(job: &Job) -> Result<Vec<Delivery>> {
    let message = job.message();
    let fingerprint = Fingerprint::of(&message.payload);
    let ids = [message.id].into_iter().chain(job.aliases.other_form);
    ids.map(|id| separate_id(id, fingerprint).map(Delivery::new)).collect()
}
