//! `inbox checkpoints`, with `release` and `reset`

use std::time::Duration;

use inbox::for_consumers::CheckpointTable;
use inbox::{Checkpoint, ConsumerGroup, Error, ErrorKind, Inbox};
use serde_json::{Value, json};

use crate::args::Checkpoints;
use crate::confirm::{ask, can_ask};
use crate::failure::{Failure, Result};
use crate::session::{Session, Store, has_checkpoints, join_names, note, print, print_json};
use crate::text::{clean, count, duration, fit_to_terminal, table, time};

pub(crate) async fn run<S: Store>(session: &Session<S>, command: Option<&Checkpoints>) -> Result<()> {
    // Check first that the checkpoint table is readable. Otherwise a missing table or privilege would look like a group
    // without checkpoints.
    match read(&session.inbox).await {
        Err(error) if error.kind() == ErrorKind::Schema => {
            let text = "this database has no usable checkpoint table, so consumers run without checkpoints; \
                 `inbox setup` creates it, and `inbox check` shows details";
            return Err(Error::new(ErrorKind::Schema, text).into());
        }
        table => drop(table?),
    }
    match command {
        None => list(session).await,
        Some(&Checkpoints::Release { older_than, yes }) => release(session, older_than, yes).await,
        Some(&Checkpoints::Reset { yes }) => reset(session, yes).await,
    }
}

/// The maximum number of ranges of processed log positions, such as `0-41`, to print per checkpoint. JSON output
/// includes all ranges.
const MAX_RANGES_SHOWN: usize = 3;

/// Reads the group's checkpoint table. Unlike [`Inbox::checkpoints`], this also provides the store's current time, and
/// fails if the table is missing.
pub(super) async fn read<S: Store>(inbox: &Inbox<S>) -> inbox::Result<CheckpointTable<'_>> {
    let unsupported = || Error::new(ErrorKind::Unsupported, "this store keeps no checkpoints");
    let store = inbox.store().checkpoints().ok_or_else(unsupported)?;
    CheckpointTable::read(store, inbox.group()).await
}

async fn list<S: Store>(session: &Session<S>) -> Result<()> {
    let headings = ["GROUP", "SUBSCRIPTION", "PARTITION", "NEXT", "AGE", "STATE", "FINISHED"];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    for inbox in session.inboxes().await? {
        let stored = read(&inbox).await?;
        for checkpoint in stored.checkpoints()? {
            let age = stored.now().duration_since(checkpoint.complete_at).unwrap_or_default();
            if session.json {
                print_json(&json(inbox.group(), &checkpoint, age))?;
            } else {
                rows.push(row(inbox.group(), &checkpoint, age));
            }
        }
    }
    match rows.len() {
        _ if session.json => Ok(()),
        1 => print(no_checkpoints_text(session)),
        _ => print(fit_to_terminal(&table(&rows))),
    }
}

fn json(group: &ConsumerGroup, checkpoint: &Checkpoint, age: Duration) -> Value {
    let finished = checkpoint.finished.iter();
    let finished = finished.map(|range| json!({"first": range.start, "last": range.end.saturating_sub(1)}));
    json!({
        "group": group.as_str(),
        "subscription": checkpoint.subscription,
        "partition": checkpoint.partition,
        "next": checkpoint.next,
        "finished": finished.collect::<Value>(),
        "unsurveyed": unsurveyed(checkpoint).map(|(first, last)| json!({"first": first, "last": last})),
        "complete_at": time(checkpoint.complete_at),
        "age_seconds": age.as_secs(),
        "state": checkpoint.state(),
    })
}

fn row(group: &ConsumerGroup, checkpoint: &Checkpoint, age: Duration) -> Vec<String> {
    let earlier = checkpoint.finished.iter().count().saturating_sub(MAX_RANGES_SHOWN);
    let last = checkpoint.finished.iter().skip(earlier);
    let last = last.map(|range| format!("{}-{}", range.start, range.end.saturating_sub(1)));
    let earlier = (earlier > 0).then(|| format!("{earlier} earlier"));
    let mut finished = earlier.into_iter().chain(last).collect::<Vec<_>>().join(", ");
    if finished.is_empty() {
        finished = "none".into();
    }
    if let Some((first, last)) = unsurveyed(checkpoint) {
        finished = format!("{finished} (unsurveyed: {first}-{last})");
    }
    vec![
        clean(group.as_str()),
        clean(&checkpoint.subscription),
        clean(&checkpoint.partition),
        checkpoint.next.to_string(),
        duration(age),
        checkpoint.state().into(),
        finished,
    ]
}

/// Returns the first and last log position that a consumer still has to check against the stored records, if any.
/// Messages in this "unsurveyed" range may have been processed without the checkpoint knowing, for example before the
/// checkpoint was created.
fn unsurveyed(checkpoint: &Checkpoint) -> Option<(u64, u64)> {
    let positions = &checkpoint.unsurveyed.as_ref()?.positions;
    Some((positions.start, positions.end.saturating_sub(1)))
}

fn no_checkpoints_text<S>(session: &Session<S>) -> &'static str {
    match session.group {
        Some(_) => "No checkpoints. Kafka and JetStream consumers write them.\n",
        None => "No checkpoints. If all records of a group are purged, name it with --group.\n",
    }
}

/// Returns the only group that has checkpoints, and fails if there are several. If there is none, tells the user
/// (except with `--json`) and returns `None`.
async fn only_group<S: Store>(session: &Session<S>) -> Result<Option<Inbox<S>>> {
    let mut found = Vec::new();
    for inbox in session.inboxes().await? {
        if has_checkpoints(&inbox).await? {
            found.push(inbox);
        }
    }
    match &found[..] {
        [_] => Ok(found.pop()),
        [] if session.json => Ok(None),
        [] => print(no_checkpoints_text(session)).map(|()| None),
        several => Err(Failure::usage(format!(
            "several groups have checkpoints: {}; choose one with --group",
            join_names(several.iter().map(Inbox::group))
        ))),
    }
}

async fn release<S: Store>(session: &Session<S>, older_than: Duration, yes: bool) -> Result<()> {
    let Some(inbox) = only_group(session).await? else {
        return Ok(());
    };
    let (group, age) = (clean(inbox.group().as_str()), duration(older_than));
    if !yes {
        let consequence = format!(
            "purges will stop waiting for the checkpoints of {group} that no consumer has updated for {age}, so \
             messages that those checkpoints do not cover can become dead letters if you read their partitions again, \
             or be processed twice if checkpoints are off"
        );
        confirm(&consequence, "Release the checkpoints?", "nothing was released")?;
    }
    tracing::info!(%group, change = "release", "an operator releases checkpoints");
    let released = inbox.release_checkpoints(older_than).await? as u64;
    let text = match released {
        0 => format!("{group}: no unfinished checkpoint has been without a consumer for {age}. See --older-than."),
        _ => format!("{group}: {} released.", count(released, "checkpoint")),
    };
    session.print(
        &json!({"group": inbox.group().as_str(), "result": "released", "count": released}),
        &text,
    )
}

async fn reset<S: Store>(session: &Session<S>, yes: bool) -> Result<()> {
    let Some(inbox) = only_group(session).await? else {
        return Ok(());
    };
    let group = clean(inbox.group().as_str());
    if !yes {
        let consequence = format!(
            "after a reset, a replay repeats the effects of all messages of {group} whose records are purged, and \
             commits that the database has lost go undetected"
        );
        confirm(
            &consequence,
            "Reset the checkpoints? You cannot undo this.",
            "nothing was reset",
        )?;
    }
    // Write the audit log line first, because even a failed reset may have deleted some checkpoints.
    tracing::info!(%group, change = "reset", "an operator resets the checkpoints");
    let deleted = inbox.reset_checkpoints().await? as u64;
    session.print(
        &json!({"group": inbox.group().as_str(), "result": "reset", "count": deleted}),
        &format!(
            "{group}: {} reset. A replay now reprocesses every message whose record has been purged.",
            count(deleted, "checkpoint")
        ),
    )
}

fn confirm(consequence: &str, question: &str, declined_message: &str) -> Result<()> {
    if !can_ask() {
        return Err(Failure::usage(format!(
            "{consequence}; this needs --yes, because there is no terminal to confirm on"
        )));
    }
    note(consequence);
    ask(question, declined_message)
}
