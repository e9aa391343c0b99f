//! Resolves ids and filter options to the pending messages that a command should act on. This module only reads.

use inbox::{
    Inbox, PendingChange, PendingFilter, PendingMessage, PendingState, Resolution, Selection, Snapshot, input,
};

use crate::args::{Choice, Filter, Id};
use crate::failure::{Failure, Result, code};
use crate::session::{Session, Store, id_in_group, note, print};
use crate::text::{clean, count, echo, time};

/// The messages to change in each group.
pub(super) type Chosen<S> = Vec<(Inbox<S>, Selection)>;

pub(super) fn total<S>(chosen: &Chosen<S>) -> u64 {
    chosen.iter().map(|(_, selection)| selection.len() as u64).sum()
}

pub(super) fn snapshot<S>(chosen: &Chosen<S>) -> Snapshot {
    let snapshots = chosen.iter().map(|(_, selection)| selection.snapshot());
    snapshots.fold(Snapshot::default(), Snapshot::merge)
}

pub(super) async fn choose<S: Store>(
    session: &Session<S>,
    choice: &Choice,
    change: PendingChange,
) -> Result<Chosen<S>> {
    let chosen = match &choice.ids[..] {
        [] => by_filter(session, choice, change).await?,
        ids => by_ids(session, ids, change).await?,
    };
    let Some(shown) = choice.shown else { return Ok(chosen) };
    let chosen = chosen
        .into_iter()
        .map(|(inbox, selection)| (inbox, selection.up_to(shown)));
    let chosen = chosen.filter(|(_, selection)| !selection.is_empty()).collect();
    if snapshot(&chosen) != shown {
        return Err(Failure::new(
            code::FAILED,
            "nothing was changed, because these are no longer the messages that were shown; replace --shown with \
             --dry-run to see them, or leave it out to change all that match",
        ));
    }
    Ok(chosen)
}

async fn by_ids<S: Store>(session: &Session<S>, ids: &[Id], change: PendingChange) -> Result<Chosen<S>> {
    let mut messages = Vec::new();
    for id in ids {
        messages.push(find_for(session, id, change).await?.1);
    }
    // Sort oldest first, so that retried messages with the same ordering key stay in order.
    messages.sort_by_key(|pending| (pending.group.clone(), pending.created_at, pending.message.id));
    messages.dedup_by_key(|pending| pending.key());
    let groups = messages.chunk_by(|a, b| a.group == b.group);
    groups
        .map(|messages| {
            Ok((
                session.inbox.for_group(messages[0].group.clone())?,
                messages.iter().collect(),
            ))
        })
        .collect()
}

async fn by_filter<S: Store>(session: &Session<S>, choice: &Choice, change: PendingChange) -> Result<Chosen<S>> {
    mention_misplaced_wildcard(&choice.filter);
    let mut filter = choice.filter.with_default_states(match change {
        PendingChange::Retry | PendingChange::Discard => &[PendingState::Dead],
        PendingChange::Restore => &[PendingState::Discarded],
    });
    let state = filter.states[0];
    if !change.starts_from(state) {
        return Err(Failure::usage(format!(
            "a {} cannot be {}",
            noun(state),
            change.past_tense()
        )));
    }
    let names_scheduled = filter.scheduled.is_some() || filter.due_before.is_some();
    if change == PendingChange::Retry && state == PendingState::Waiting && !names_scheduled {
        mention_scheduled(session, &filter).await?;
        filter = filter.scheduled(false);
    }
    let mut chosen = Chosen::new();
    for inbox in session.inboxes().await? {
        let selection = inbox.select(&filter).await?;
        if !selection.is_empty() {
            chosen.push((inbox, selection));
        }
    }
    if (change, state) == (PendingChange::Retry, PendingState::Discarded) {
        mention_discarded_jobs(&chosen);
    }
    if chosen.is_empty() {
        report_no_match(session, filter, state).await?;
    }
    Ok(chosen)
}

/// Explains why a filter such as `--subject 'mail*'` is unlikely to match anything.
pub(super) fn mention_misplaced_wildcard(filter: &Filter) {
    if let Some(hint) = filter.conditions.subject.as_deref().and_then(input::wildcard_hint) {
        note(hint);
    }
}

/// Tells the user how many scheduled messages `retry --waiting` skips. A scheduled message, such as a reminder, has
/// never failed and is only waiting for its due time. A retry would run it too early.
async fn mention_scheduled<S: Store>(session: &Session<S>, filter: &PendingFilter) -> Result<()> {
    let (filter, mut scheduled) = (filter.clone().scheduled(true), 0);
    for inbox in session.inboxes().await? {
        scheduled += inbox.count_matching(&filter).await?;
    }
    if scheduled > 0 {
        note(&format!(
            "leaving out {}; to run scheduled messages early, replace --waiting with --scheduled",
            count(scheduled, "scheduled message")
        ));
    }
    Ok(())
}

/// Tells the user how many messages `retry --discarded` skips because they were scheduled for later.
fn mention_discarded_jobs<S: Store>(chosen: &Chosen<S>) {
    let skipped = |all: &Selection| all.len() - all.clone().effects_checked().count_for(PendingChange::Retry);
    let scheduled: usize = chosen.iter().map(|(_, selection)| skipped(selection)).sum();
    if scheduled > 0 {
        note(&format!(
            "leaving out {}; to schedule them again, replace retry with restore",
            count(scheduled as u64, "discarded job")
        ));
    }
}

/// Reports that no message matches. If the user passed a filter such as `--error TEXT`, this is an error, because the
/// filter may contain a typo. Otherwise there is simply nothing to do, and the command succeeds.
async fn report_no_match<S: Store>(session: &Session<S>, mut filter: PendingFilter, state: PendingState) -> Result<()> {
    let mut all = PendingFilter::new().state(state);
    all.scheduled = filter.scheduled;
    let what = match filter.scheduled {
        Some(true) => "scheduled message".into(),
        _ => noun(state),
    };
    if filter == all {
        return if session.json {
            Ok(())
        } else {
            print(format!("There are no {what}s.\n"))
        };
    }
    let problem = match &filter.error {
        Some(error) if filter == all.error(error) => format!("no {what} has this error"),
        _ => format!("no {what} meets this condition"),
    };
    let mut waiting = 0;
    if state == PendingState::Dead {
        filter.states = vec![PendingState::Waiting];
        for inbox in session.inboxes().await? {
            waiting += inbox.count_matching(&filter).await?;
        }
    }
    let hint = "consumers retry waiting messages automatically; to select them anyway, use --waiting";
    Err(Failure::not_found(match waiting {
        0 => format!(
            "{problem}; `{}` shows the messages",
            session.suggest.command(&format!("pending list --{}", state.as_str()))
        ),
        1 => format!("{problem}, but 1 waiting message does; {hint}"),
        count => format!("{problem}, but {count} waiting messages do; {hint}"),
    }))
}

fn noun(state: PendingState) -> String {
    match state {
        PendingState::Dead => "dead letter".into(),
        state => format!("{} message", state.as_str()),
    }
}

/// Looks up a pending message by id, and fails if its state does not allow `change`.
pub(super) async fn find_for<S: Store>(
    session: &Session<S>,
    id: &Id,
    change: PendingChange,
) -> Result<(Inbox<S>, PendingMessage)> {
    let (inbox, pending) = find(session, id, "changed").await?;
    let reason = match pending.state {
        state if change.starts_from(state) => return Ok((inbox, pending)),
        // Discarding a discarded message is not an error, so that scripts can safely repeat the command.
        PendingState::Discarded => return Ok((inbox, pending)),
        PendingState::Running if change == PendingChange::Discard => format!(
            "a consumer is processing it; `{}` stops it for good",
            (session.suggest).in_group(inbox.group(), &format!("pending cancel {}", pending.message.id))
        ),
        PendingState::Running | PendingState::Leased => {
            "a consumer is processing it, or the broker still has it".into()
        }
        state => format!("it is not discarded, but a {}", noun(state)),
    };
    let problem = format!("the message {} was not changed, because {reason}", echo(&id.text));
    Err(Failure::new(code::FAILED, problem))
}

/// Looks up a pending message by id, and fails unless exactly one group has it. `verb` completes the error message
/// "nothing was ...", as in `exported`.
pub(super) async fn find<S: Store>(session: &Session<S>, id: &Id, verb: &str) -> Result<(Inbox<S>, PendingMessage)> {
    let (id, name) = (&session.resolve_or_search(id).await?, echo(&id.text));
    let is_pending = async |inbox: &Inbox<S>| Ok(inbox.find_pending(id_in_group(inbox, id).await?).await?.is_some());
    if let Some(inbox) = session.inbox_with(id, is_pending).await?
        && let Some(pending) = inbox.find_pending(id_in_group(&inbox, id).await?).await?
    {
        return Ok((inbox, pending));
    }
    for inbox in session.inboxes().await? {
        if let Some(record) = inbox.status(id.id).await?.record() {
            let at = record.processed_at.map(|at| format!(" at {}", time(at)));
            let (ended, at) = match record.resolution {
                // A cancellation does not change the record's time.
                Resolution::Canceled => ("canceled", None),
                Resolution::Ignored => ("ignored", at),
                Resolution::FailureHandled(_) => ("run the failure handler for", at),
                _ => ("processed", at),
            };
            return Err(Failure::not_found(format!(
                "nothing was {verb}, because {} has already {ended} the message {name}{}",
                clean(inbox.group().as_str()),
                at.unwrap_or_default()
            )));
        }
    }
    Err(session.unknown_message(id).await?)
}
