//! `inbox pending discard` and `restore`

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use inbox::{MessageId, PendingChange, PendingFilter, PendingState, Selection, Snapshot};

use super::change::{apply, dry_run, examples, report};
use super::choose::{Chosen, choose, total};
use crate::args::{Choice, Discard};
use crate::confirm::{ask, can_ask};
use crate::failure::{Failure, Result};
use crate::session::{Session, Store, flag, note, print};
use crate::text::{clean, count, time};

pub(crate) async fn discard<S: Store>(session: &Session<S>, Discard { yes, choice }: &Discard) -> Result<()> {
    let change = PendingChange::Discard;
    let chosen = choose(session, choice, change).await?;
    if choice.dry_run {
        return dry_run(session, choice, &chosen, change).await;
    }
    let are_known = !choice.ids.is_empty() || choice.shown.is_some();
    if !yes && !are_known && !chosen.is_empty() {
        confirm(&chosen).await?;
    }
    let discarded = apply(&chosen, change).await?;
    report(session, &discarded, change.past_tense())?;
    if session.json || total(&discarded) == 0 {
        return Ok(());
    }
    print("`inbox pending retry ID` undoes this. `inbox pending list --discarded` lists the ids.\n")?;
    print(undo_hint(&discarded).await?)
}

pub(super) async fn restore<S: Store>(session: &Session<S>, choice: &Choice) -> Result<()> {
    let change = PendingChange::Restore;
    let chosen = choose(session, choice, change).await?;
    if choice.dry_run {
        return dry_run(session, choice, &chosen, change).await;
    }
    report(session, &apply(&chosen, change).await?, change.past_tense())
}

async fn confirm<S: Store>(chosen: &Chosen<S>) -> Result<()> {
    if !can_ask() {
        return Err(Failure::usage(
            "discarding many messages needs --yes, because nobody can confirm it here",
        ));
    }
    eprint!("{}", examples(chosen).await?);
    for (inbox, selection) in chosen {
        note(&format!(
            "{} of {}",
            count(selection.len() as u64, "message"),
            clean(inbox.group().as_str())
        ));
    }
    ask("Discard them? Nobody will process them.", "nothing was discarded")
}

/// Suggests the command that restores exactly these messages. It reads when they were discarded, because this machine's
/// clock may differ from the store's.
async fn undo_hint<S: Store>(discarded: &Chosen<S>) -> Result<String> {
    let mut times: Vec<SystemTime> = Vec::new();
    let mut shown = Snapshot::default();
    for (inbox, selection) in discarded {
        let ids: HashSet<MessageId> = selection.ids().into_iter().collect();
        let mut scan = inbox.scan(&PendingFilter::new().state(PendingState::Discarded));
        while let Some(pending) = scan.next().await? {
            if ids.contains(&pending.message.id) {
                times.extend(pending.available_at);
                shown = shown.merge(Selection::from_iter([&pending]).snapshot());
            }
        }
    }
    let Some((&first, &last)) = times.iter().min().zip(times.iter().max()) else {
        return Ok(String::new());
    };
    // Printed times are rounded down to milliseconds, and the end of a period does not belong to it.
    let period = format!("{}..{}", time(first), time(last + Duration::from_millis(1)));
    let period = flag("discarded-at", &period);
    Ok(format!(
        "To undo it without a retry: inbox pending restore {period} --shown {shown}\n"
    ))
}
