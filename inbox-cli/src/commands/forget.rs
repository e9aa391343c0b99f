//! `inbox forget`

use inbox::for_consumers::ordered::{IdOrder, number_of};
use inbox::for_consumers::state::{GroupState, IdOrderRow};
use inbox::{ErrorKind, Inbox, MessageId};
use serde_json::json;

use super::checkpoints;
use crate::args::{Id, OneMessage};
use crate::failure::{Failure, Result, code};
use crate::session::{Session, Store, has_checkpoints, has_record, id_in_group, is_stored, note};
use crate::text::{clean, echo};

pub(crate) async fn forget<S: Store>(session: &Session<S>, OneMessage { id: typed }: &OneMessage) -> Result<()> {
    let name = echo(&typed.text);
    require_exact_id(session, typed).await?;
    let is_known = async |inbox: &Inbox<S>| is_stored(inbox, id_in_group(inbox, typed).await?).await;
    let (inbox, was_known) = match session.inbox_with(typed, is_known).await? {
        Some(inbox) => (inbox, true),
        None => (inbox_without_record(session, typed).await?, false),
    };
    let id = id_in_group(&inbox, typed).await?;
    // A message under a lease is known without a record.
    let had_record = was_known && has_record(&inbox, id).await?;
    if !inbox.forget(id).await? && was_known {
        return Err(Failure::new(
            code::FAILED,
            format!(
                "the message {name} is still pending; retry or discard it first; `{}` shows why",
                session.suggest.in_group(inbox.group(), &format!("show {id}"))
            ),
        ));
    }
    forget_second_record(session, &inbox, typed, id, had_record).await?;
    let group = inbox.group().as_str();
    tracing::info!(group = %clean(group), change = "forget", message_ids = ?[id.as_uuid()], had_record, "an operator deleted a record");
    if may_be_skipped(&inbox, id).await? {
        let problem = "this database user lacks permission to change the checkpoints, so they may still skip a replay \
             of the message";
        let remedy = session.suggest.in_group(inbox.group(), &format!("forget {id}"));
        let text = format!("{problem}; run `{remedy}` as a user with that permission");
        if !was_known {
            return Err(Failure::new(code::FAILED, text));
        }
        note(&text);
    }
    let result = if was_known {
        "forgotten"
    } else {
        "has no record, and no checkpoint skips it now"
    };
    session.print(
        &json!({"id": id.to_string(), "group": group, "result": "forgotten", "had_record": had_record}),
        &format!(
            "{name}: {result}. If it is delivered again, {} will process it again.",
            clean(group)
        ),
    )
}

/// Fails if the typed id only matches a message after normalization, such as removing quotes. Forgetting the wrong
/// message would let its effect be repeated, so we suggest the match instead of acting on it.
async fn require_exact_id<S: Store>(session: &Session<S>, typed: &Id) -> Result<()> {
    let resolved = session.resolve(typed).await?.id;
    if resolved == typed.id || Some(resolved) == typed.ordered() {
        return Ok(());
    }
    Err(Failure::not_found(format!(
        "no message has exactly the id {}; if you mean the one that `{}` shows, run `{}`",
        echo(&typed.text),
        session.suggest.command(&format!("show {resolved}")),
        session.suggest.command(&format!("forget {resolved}"))
    )))
}

/// Deletes the message's second record, if it has one. If we cannot find that record, tells the user what to do.
///
/// While a group migrates from hashed ids to ordered (sortable) ids, each message is recorded under both ids. Either
/// record would make a redelivery count as a duplicate.
async fn forget_second_record<S: Store>(
    session: &Session<S>,
    inbox: &Inbox<S>,
    typed: &Id,
    forgotten: MessageId,
    had_record: bool,
) -> Result<()> {
    let Some(ordered) = typed.ordered() else {
        if may_have_second_record(id_order(inbox).await, forgotten) {
            note(
                "this group has switched to ordered ids, so the message may have a second record that still marks it \
                 as a duplicate; run `inbox show` with the producer's id and also forget the id that it finds, or \
                 publish the message again if its id is a log position",
            );
        }
        return Ok(());
    };
    let other = if forgotten == ordered { typed.id } else { ordered };
    if has_record(inbox, other).await? {
        inbox.forget(other).await?;
    } else if !had_record && id_order(inbox).await != IdOrder::Unordered {
        let remedy = session.suggest.in_group(inbox.group(), &format!("forget {ordered}"));
        note(&format!("this group has ordered ids, so also run `{remedy}`"));
    }
    Ok(())
}

fn may_have_second_record(order: IdOrder, id: MessageId) -> bool {
    match order {
        IdOrder::Unordered => false,
        IdOrder::Switching { .. } => true,
        // The migration to ordered ids is over. It wrote two records for each message whose sequence number is in
        // `first..end`. We cannot always recover that number: a hashed id does not contain it, and an ordered id may
        // contain it rounded down. When in doubt, assume that a second record exists.
        IdOrder::Ordered { first, end } => first < end && number_of(id).is_none_or(|number| number < end),
    }
}

/// Reads whether the group stores messages under hashed ids or ordered (sortable) ids, or is migrating between them.
/// Consumers save this setting in the store. Returns `Unordered` if it cannot be read.
async fn id_order<S: Store>(inbox: &Inbox<S>) -> IdOrder {
    let Some(store) = inbox.store().checkpoints() else {
        return IdOrder::Unordered;
    };
    let read = GroupState::in_table(store, inbox.group()).read::<IdOrderRow>().await;
    read.and_then(|read| read.order()).unwrap_or(IdOrder::Unordered)
}

/// Picks the group in which to forget a message that has no record.
///
/// Even after a record is purged, a consumer skips the message if a checkpoint lists its log position as processed.
/// Checkpoints store no message ids, so we cannot tell which group processed the message. The user must pass `--group`.
async fn inbox_without_record<S: Store>(session: &Session<S>, id: &Id) -> Result<Inbox<S>> {
    let name = echo(&id.text);
    for inbox in session.inboxes().await? {
        if has_checkpoints(&inbox).await? {
            return session.group.as_ref().map(|_| inbox).ok_or_else(|| {
                Failure::not_found(format!(
                    "no group has a record of the message {name}; if it was purged, checkpoints still skip a replay; to \
                     change that, name the group with --group"
                ))
            });
        }
    }
    Err(Failure::not_found(format!("no group has processed the message {name}")))
}

/// Returns whether consumers may still skip a message that we have just forgotten.
///
/// Consumers skip log positions that a checkpoint lists as processed. To override that, [`Inbox::forget`] adds the
/// message to a list of forgotten ids. If the database user may not write that list, `forget` only logs a warning, so
/// we read the list back.
async fn may_be_skipped<S: Store>(inbox: &Inbox<S>, id: MessageId) -> inbox::Result<bool> {
    match checkpoints::read(inbox).await {
        Ok(table) if table.checkpoints().is_ok_and(|all| all.is_empty()) => Ok(false),
        // The id should now be in the list of forgotten ids. The exception is a message that has a record again: a
        // consumer has already reprocessed it, and has removed it from the list.
        Ok(table) => Ok(!table.forgotten().await?.contains(&id) && !has_record(inbox, id).await?),
        Err(error) => Ok(error.kind() == ErrorKind::Denied),
    }
}
