//! `inbox check`, `purge` and `forget`

use std::io::{IsTerminal, stdout};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use console::style;
use inbox::{Inbox, Severity};
use serde_json::json;

use crate::args::{OneMessage, Purge};
use crate::confirm::{ask, can_ask};
use crate::failure::{Failure, Result, code};
use crate::progress::Progress;
use crate::session::{Session, Store, print, print_json};
use crate::text::{clean, clean_lines, count, echo, in_words, time};

/// Brokers often keep messages for this long, so a shorter age may be a slip, such as `6m` for months.
const SHORT: Duration = Duration::from_hours(7 * 24);

pub(crate) async fn check<S: Store>(session: &Session<S>) -> Result<()> {
    let health = match session.timeout {
        // `Inbox::check` has a short limit of its own.
        Some(_) => session.inbox.store().check().await?,
        None => session.inbox.check().await?,
    };
    let complete = |text: &str| session.suggest.complete(text);
    if session.json {
        let findings = health.findings().iter().map(|finding| {
            let (problem, remedy) = (complete(&finding.problem), complete(&finding.remedy));
            json!({"severity": severity(finding.severity), "problem": problem, "remedy": remedy})
        });
        let mut result = json!({"healthy": health.is_healthy(), "findings": findings.collect::<Vec<_>>()});
        if !health.notes().is_empty() {
            result["notes"] = health.notes().into();
        }
        print_json(&result)?;
    } else if health.findings().is_empty() {
        print("healthy\n")?;
    } else {
        for finding in health.findings() {
            let severity = style(severity(finding.severity));
            let severity = match finding.severity {
                Severity::Fault => severity.red(),
                Severity::Warning => severity.yellow(),
            };
            let (problem, remedy) = (
                clean_lines(&complete(&finding.problem)),
                clean_lines(&complete(&finding.remedy)),
            );
            print(format!("{severity}: {problem}\n  {remedy}\n"))?;
        }
    }
    if !health.is_healthy() {
        return Err(Failure::silent(code::UNHEALTHY));
    }
    if session.json {
        return Ok(());
    }
    // Scripts compare the output with `healthy`.
    if stdout().is_terminal() {
        for note in health.notes() {
            print(format!("note: {}\n", clean(note)))?;
        }
    }
    let mut dead = 0;
    for inbox in session.inboxes().await? {
        dead += inbox.count_pending().await?.dead;
    }
    match dead {
        0 => Ok(()),
        _ => print(format!(
            "{}: see `{}`\n",
            count(dead, "dead letter"),
            session.suggest.command("pending list --by-error")
        )),
    }
}

const fn severity(severity: Severity) -> &'static str {
    match severity {
        Severity::Fault => "fault",
        Severity::Warning => "warning",
    }
}

pub(crate) async fn purge<S: Store>(session: &Session<S>, options: &Purge) -> Result<()> {
    let inboxes = session.inboxes().await?;
    if session.inbox.store().retention().is_some() && !session.json {
        return print("Nothing to do: this store deletes old records by itself.\n");
    }
    let cutoff = SystemTime::now().checked_sub(options.older_than).unwrap_or(UNIX_EPOCH);
    let (age, cutoff) = (in_words(options.older_than), time(cutoff.max(UNIX_EPOCH)));
    if !session.json {
        print(format!("Records older than {age}, from before {cutoff}:\n"))?;
    }
    if options.older_than < SHORT && !options.dry_run && !options.yes && can_ask() {
        let question = format!("A message that is delivered again after only {age} would be processed twice. Delete?");
        ask(&question, "nothing was deleted")?;
    }
    let purge = inbox::Purge::older_than(options.older_than);
    let progress = Progress::new(None, "record", "deleted");
    let work = async {
        let mut counts = Vec::new();
        for inbox in &inboxes {
            let mut part = progress.part();
            let count = if options.dry_run {
                inbox.count_old(options.older_than).await?
            } else {
                // Logged first, because a purge that is interrupted has also deleted records.
                tracing::info!(group = %clean(inbox.group().as_str()), change = "purge", cutoff, "an operator deletes old records");
                inbox.purge_with(purge.clone(), |so_far| part(so_far.removed)).await?
            };
            counts.push((inbox.group().as_str(), count));
        }
        Ok(counts)
    };
    for (group, records) in progress.run(work).await? {
        let what = if options.dry_run { "would be deleted" } else { "deleted" };
        session.print(
            &json!({"group": group, "records": records, "deleted": !options.dry_run, "older_than": age, "cutoff": cutoff}),
            &format!("{}: {} {what}", clean(group), count(records, "record")),
        )?;
    }
    Ok(())
}

pub(crate) async fn forget<S: Store>(session: &Session<S>, OneMessage { id }: &OneMessage) -> Result<()> {
    let (name, similar) = (echo(&id.text), session.resolve(id).await?.id);
    // Forgetting the wrong message would repeat its effect, so this command does not guess.
    if similar != id.id {
        return Err(Failure::not_found(format!(
            "no message has exactly the id {name}; if you mean the one that `{}` shows, run `{}`",
            session.suggest.command(&format!("show {similar}")),
            session.suggest.command(&format!("forget {similar}"))
        )));
    }
    let is_known = async |inbox: &Inbox<S>| Ok(inbox.find(id.id).await?.is_some());
    let Some(inbox) = session.inbox_with(id, is_known).await? else {
        return Err(Failure::not_found(format!("no group has processed the message {name}")));
    };
    if !inbox.forget(id.id).await? {
        return Err(Failure::new(
            code::FAILED,
            format!(
                "the message {name} still needs work; retry or discard it first; `{}` shows why",
                session.suggest.in_group(inbox.group(), &format!("show {}", id.id))
            ),
        ));
    }
    let group = inbox.group().as_str();
    tracing::info!(group = %clean(group), change = "forget", message_ids = ?[id.id.as_uuid()], "an operator deleted a record");
    session.print(
        &json!({"id": id.id.to_string(), "group": group, "result": "forgotten"}),
        &format!(
            "{name}: forgotten. If it is delivered again, {} will process it again.",
            clean(group)
        ),
    )
}
