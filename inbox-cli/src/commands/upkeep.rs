//! `inbox check`, `purge` and `forget`

use std::io::{IsTerminal, stdout};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use console::style;
use inbox::{ErrorKind, Health, Inbox, MessageId, Severity};
use serde_json::json;

use super::checkpoints;
use crate::args::{Id, OneMessage, Purge};
use crate::confirm::{ask, can_ask};
use crate::failure::{Failure, Result, code};
use crate::progress::Progress;
use crate::session::{Session, Store, form_in, has_checkpoints, note, print, print_json};
use crate::text::{clean, clean_lines, count, duration, echo, in_words, time};

/// Brokers often keep messages for this long, so a shorter age may be a slip, such as `6m` for months.
const SHORT: Duration = Duration::from_hours(7 * 24);

/// Running consumers always delay a purge by some seconds.
const USUAL_DELAY: Duration = Duration::from_mins(1);

pub(crate) async fn check<S: Store>(session: &Session<S>) -> Result<()> {
    let health = health(session).await?;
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

/// Checks the store, and what the consumers of the chosen group, or of all groups, have noted in it.
async fn health<S: Store>(session: &Session<S>) -> inbox::Result<Health> {
    let group = session.group.as_ref().unwrap_or(session.inbox.group());
    let inbox = session.inbox.for_group(group.clone())?;
    let mut health = if session.timeout.is_some() {
        // `Inbox::check` has a short limit of its own.
        let mut health = inbox.store().check().await?;
        if health.is_healthy() {
            inbox.check_consumers(&mut health).await?;
            inbox.check_clock(&mut health).await;
        }
        health
    } else {
        inbox.check().await?
    };
    if session.group.is_none() && health.is_healthy() {
        let groups = match inbox.groups().await {
            // Consumers do not need this privilege, so the store is healthy without it.
            Err(error) if error.kind() == ErrorKind::Denied => Vec::new(),
            groups => groups?,
        };
        for other in groups.into_iter().filter(|other| other != group) {
            inbox.for_group(other)?.check_consumers(&mut health).await?;
        }
    }
    Ok(health)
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
    let (now, age) = (SystemTime::now(), in_words(options.older_than));
    let cutoff = |delay: Duration| {
        let cutoff = now.checked_sub(options.older_than.saturating_add(delay));
        time(cutoff.unwrap_or(UNIX_EPOCH).max(UNIX_EPOCH))
    };
    if !session.json {
        print(format!(
            "Records older than {age}, from before {}:\n",
            cutoff(Duration::ZERO)
        ))?;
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
            let delay = match inbox.purge_delay().await {
                // A standby can count records, but refuses to read checkpoints.
                Err(error) if options.dry_run && error.kind() == ErrorKind::Unavailable => Duration::ZERO,
                delay => delay?,
            };
            let count = if options.dry_run {
                inbox.count_old(options.older_than).await?
            } else {
                // Logged first, because a purge that is interrupted has also deleted records.
                tracing::info!(group = %clean(inbox.group().as_str()), change = "purge", cutoff = cutoff(delay), "an operator deletes old records");
                inbox.purge_with(purge.clone(), |so_far| part(so_far.removed)).await?
            };
            counts.push((inbox.group(), count, delay));
        }
        Ok(counts)
    };
    for (group, records, delay) in progress.run(work).await? {
        let what = if options.dry_run { "would be deleted" } else { "deleted" };
        let mut lines = vec![format!(
            "{}: {} {what}",
            clean(group.as_str()),
            count(records, "record")
        )];
        if delay >= USUAL_DELAY.min(options.older_than) {
            lines.push(format!(
                "  A checkpoint keeps the records for {} longer: see `{}`",
                duration(delay),
                session.suggest.in_group(group, "checkpoints")
            ));
        }
        let json = json!({
            "group": group.as_str(), "records": records, "deleted": !options.dry_run, "older_than": age,
            "cutoff": cutoff(delay), "delay_seconds": delay.as_secs(),
        });
        session.print(&json, &lines.join("\n"))?;
    }
    Ok(())
}

pub(crate) async fn forget<S: Store>(session: &Session<S>, OneMessage { id }: &OneMessage) -> Result<()> {
    let (name, similar) = (echo(&id.text), session.resolve(id).await?.id);
    // Forgetting the wrong message would repeat its effect, so this command does not guess.
    if similar != id.id && Some(similar) != id.ordered() {
        return Err(Failure::not_found(format!(
            "no message has exactly the id {name}; if you mean the one that `{}` shows, run `{}`",
            session.suggest.command(&format!("show {similar}")),
            session.suggest.command(&format!("forget {similar}"))
        )));
    }
    let is_known = async |inbox: &Inbox<S>| Ok(inbox.find(form_in(inbox, id).await?).await?.is_some());
    let (inbox, had_record) = match session.inbox_with(id, is_known).await? {
        Some(inbox) => (inbox, true),
        None => (inbox_without_record(session, id).await?, false),
    };
    let recorded = recorded_forms(&inbox, id).await?;
    let typed = id;
    let id = &typed.meaning(Some(form_in(&inbox, typed).await?));
    if !inbox.forget(id.id).await? && had_record {
        return Err(Failure::new(
            code::FAILED,
            format!(
                "the message {name} still needs work; retry or discard it first; `{}` shows why",
                session.suggest.in_group(inbox.group(), &format!("show {}", id.id))
            ),
        ));
    }
    for other in recorded.iter().filter(|form| **form != id.id) {
        inbox.forget(*other).await?;
    }
    note_other_form(session, &inbox, typed, recorded.len()).await;
    let group = inbox.group().as_str();
    tracing::info!(group = %clean(group), change = "forget", message_ids = ?[id.id.as_uuid()], had_record, "an operator deleted a record");
    if may_be_skipped(&inbox, id.id).await? {
        let problem = "this user may not change the checkpoints, so they may still skip a replay of the message";
        let remedy = session.suggest.in_group(inbox.group(), &format!("forget {}", id.id));
        let text = format!("{problem}; run `{remedy}` as a user who may");
        if !had_record {
            return Err(Failure::new(code::FAILED, text));
        }
        note(&text);
    }
    let result = if had_record {
        "forgotten"
    } else {
        "has no record, and no checkpoint skips it now"
    };
    session.print(
        &json!({"id": id.id.to_string(), "group": group, "result": "forgotten", "had_record": had_record}),
        &format!(
            "{name}: {result}. If it is delivered again, {} will process it again.",
            clean(group)
        ),
    )
}

/// Says so if a group with ordered ids may know the message by another id than those that were forgotten.
async fn note_other_form<S: Store>(session: &Session<S>, inbox: &Inbox<S>, id: &Id, records: usize) {
    let Some(setting) = order_of_ids(inbox).await else {
        return;
    };
    match id.ordered() {
        Some(ordered) if records == 0 => {
            let remedy = session.suggest.in_group(inbox.group(), &format!("forget {ordered}"));
            note(&format!("this group has ordered ids, so also run `{remedy}`"));
        }
        None if setting["switching"] == true => note(
            "this group is switching to ordered ids, so the message may have a second record, by which it is still skipped; \
             also forget the id that `inbox show` now finds for its producer's id, or publish it again if its id is a position",
        ),
        _ => {}
    }
}

/// Returns the row that consumers with ordered ids write, if this user can read it.
async fn order_of_ids<S: Store>(inbox: &Inbox<S>) -> Option<serde_json::Value> {
    let read = inbox
        .store()
        .checkpoints()?
        .read_checkpoints(inbox.group(), "ids")
        .await
        .ok()?;
    serde_json::from_str(read.rows.get("ids")?).ok()
}

/// Returns the forms of an id that have a record. While a group switches to ordered ids, both have one.
async fn recorded_forms<S: Store>(inbox: &Inbox<S>, id: &Id) -> inbox::Result<Vec<MessageId>> {
    let mut recorded = Vec::new();
    for form in [id.id].into_iter().chain(id.ordered()) {
        recorded.extend(inbox.find(form).await?.map(|_| form));
    }
    Ok(recorded)
}

/// Returns the chosen group if it has checkpoints. They hold no ids, so nothing tells which group has processed the message.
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

/// Finds out whether [`Inbox::forget`] has lacked a privilege for the checkpoints, which it only logs.
async fn may_be_skipped<S: Store>(inbox: &Inbox<S>, id: MessageId) -> inbox::Result<bool> {
    match checkpoints::read(inbox).await {
        Ok(table) if table.checkpoints().is_ok_and(|all| all.is_empty()) => Ok(false),
        // A consumer removes the mark when it has processed the message again.
        Ok(table) => Ok(!table.forgotten().await?.contains(&id) && inbox.find(id).await?.is_none()),
        Err(error) => Ok(error.kind() == ErrorKind::Denied),
    }
}
