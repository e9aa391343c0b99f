//! Code shared by `inbox pending retry`, `discard` and `restore`.

use inbox::{MessageId, PendingChange};
use serde_json::json;

use super::choose::{Chosen, snapshot, total};
use super::rows::table_of;
use crate::args::Choice;
use crate::failure::Result;
use crate::progress::Progress;
use crate::session::{Session, Store, note, print};
use crate::text::{clean, count, exact_time};

/// Implements `--dry-run`: prints the messages that `change` would affect, and a checksum of them. The user can then
/// rerun the command with `--shown CHECKSUM` to change exactly the previewed messages.
pub(super) async fn dry_run<S: Store>(
    session: &Session<S>,
    choice: &Choice,
    chosen: &Chosen<S>,
    change: PendingChange,
) -> Result<()> {
    let is_text = !session.json && !chosen.is_empty();
    if is_text {
        print(examples(chosen).await?)?;
    }
    let (result, shown) = (
        format!("would be {}", change.past_tense()),
        snapshot(chosen).to_string(),
    );
    for (inbox, selection) in chosen {
        let (group, amount) = (inbox.group().as_str(), selection.count_for(change) as u64);
        session.print(
            &json!({"group": group, "result": result, "count": amount, "shown": shown}),
            &format!("{}: {} {result}", clean(group), count(amount, "message")),
        )?;
    }
    if is_text {
        // Tell the user how to repeat this command without `--dry-run`. Suggest an absolute time for `--since`, because
        // a relative value such as `2h` would by then select a different time range.
        let since = choice.filter.conditions.since.map(exact_time);
        let since = since
            .map(|since| format!("write --since {since} and "))
            .unwrap_or_default();
        print(format!(
            "To {} exactly these, {since}replace --dry-run with --shown {shown}\n",
            change.as_str()
        ))?;
    }
    Ok(())
}

/// Returns a table of the first messages of each group.
pub(super) async fn examples<S: Store>(chosen: &Chosen<S>) -> Result<String> {
    const PER_GROUP: usize = 10;
    let mut messages = Vec::new();
    for (inbox, selection) in chosen {
        for id in selection.ids().into_iter().take(PER_GROUP) {
            messages.extend(inbox.find_pending(id).await?);
        }
    }
    Ok(match total(chosen) - messages.len() as u64 {
        0 => table_of(&messages),
        more => format!("{}and {more} more\n", table_of(&messages)),
    })
}

/// Applies `change` to the chosen messages with a progress bar, and returns the messages that it actually changed.
pub(super) async fn apply<S: Store>(chosen: &Chosen<S>, change: PendingChange) -> Result<Chosen<S>> {
    let expected = chosen
        .iter()
        .map(|(_, selection)| selection.count_for(change) as u64)
        .sum();
    let progress = Progress::new(Some(expected), "message", change.past_tense());
    let work = async {
        let mut changed = Chosen::new();
        for (inbox, selection) in chosen {
            let (mut done, mut finished) = (0, progress.part());
            let count = |batch: &[MessageId]| {
                done += batch.len() as u64;
                finished(done);
            };
            let selection = match change {
                PendingChange::Restore => inbox.restore(selection, count).await?,
                change => inbox.apply(change, selection, count).await?,
            };
            changed.push((inbox.clone(), selection));
        }
        Ok(changed)
    };
    let changed = progress.run(work).await?;
    if let skipped @ 1.. = expected - total(&changed) {
        note(&format!(
            "skipped {} that a consumer or someone else has just changed",
            count(skipped, "message")
        ));
    }
    Ok(changed)
}

pub(super) fn report<S: Store>(session: &Session<S>, changed: &Chosen<S>, result: &str) -> Result<()> {
    for (inbox, selection) in changed {
        let (group, amount) = (inbox.group().as_str(), selection.len() as u64);
        session.print(
            &json!({"group": group, "result": result, "count": amount}),
            &format!("{}: {} {result}", clean(group), count(amount, "message")),
        )?;
    }
    Ok(())
}
