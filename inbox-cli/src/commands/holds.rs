//! `inbox holds`

use inbox::Inbox;
use inbox::operators::Hold;
use serde_json::json;

use super::timers::format_due_time;
use crate::args::HoldCommand;
use crate::failure::{Failure, Result};
use crate::session::{Session, Store, join_names, print};
use crate::text::{clean, echo, time};

pub(crate) async fn run<S: Store>(session: &Session<S>, command: Option<&HoldCommand>) -> Result<()> {
    let mut holds = Vec::new();
    for inbox in session.inboxes().await? {
        holds.extend(inbox.holds().await?.into_iter().map(|hold| (inbox.clone(), hold)));
    }
    match command {
        None => list(session, &holds),
        Some(HoldCommand::End { id }) => {
            holds.retain(|(_, hold)| hold.id == *id);
            end(session, &holds, id).await
        }
    }
}

fn list<S: Store>(session: &Session<S>, holds: &[(Inbox<S>, Hold)]) -> Result<()> {
    if holds.is_empty() && !session.json {
        return print("No rate limits are on hold.\n");
    }
    for (
        inbox,
        Hold {
            id,
            scope,
            until,
            reason,
            ..
        },
    ) in holds
    {
        let group = inbox.group().as_str();
        let because = if reason.is_empty() {
            String::new()
        } else {
            format!("\nReason: {}", clean(reason))
        };
        let end = session.suggest.in_group(inbox.group(), &format!("holds end {id}"));
        session.print(
            &json!({"group": group, "id": id, "scope": scope, "until": time(*until), "reason": reason}),
            &format!(
                "{}: {} is on hold until {}.{because}\nTo end the hold: {end}",
                clean(group),
                clean(scope),
                format_due_time(*until)
            ),
        )?;
    }
    Ok(())
}

async fn end<S: Store>(session: &Session<S>, holds: &[(Inbox<S>, Hold)], id: &str) -> Result<()> {
    let Some((inbox, hold)) = holds.first() else {
        let list = session.suggest.command("holds");
        return Err(Failure::not_found(format!(
            "there is no hold {}; `{list}` lists the active holds",
            echo(id)
        )));
    };
    if holds.iter().any(|(other, _)| other.group() != inbox.group()) {
        let groups = join_names(holds.iter().map(|(inbox, _)| inbox.group()));
        return Err(Failure::usage(format!(
            "several groups have this hold: {groups}; choose one with --group"
        )));
    }
    let (group, scope) = (clean(inbox.group().as_str()), clean(&hold.scope));
    if inbox.end_hold(id).await? {
        tracing::info!(%group, %scope, change = "end hold", "an operator ended a hold");
    }
    session.print(
        &json!({"group": inbox.group().as_str(), "id": id, "result": "ended"}),
        &format!("{group}: {scope} is no longer on hold. Its messages resume within a few seconds."),
    )
}
