//! `inbox check` and `purge`

use std::io::{IsTerminal, stdout};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use console::style;
use inbox::{ErrorKind, Health, Severity};
use serde_json::json;

use crate::args::Purge;
use crate::commands::overdue;
use crate::confirm::{ask, can_ask};
use crate::failure::{Failure, Result, code};
use crate::progress::Progress;
use crate::session::{Session, Store, print, print_json};
use crate::text::{clean, clean_lines, count, duration, in_words, time};

/// A purge asks for confirmation if `--older-than` is below this age. Brokers often retain messages for a week, and a
/// message that is redelivered after its record was purged is processed twice. The prompt also catches typos, such as
/// `6m` (minutes) for six months.
const CONFIRM_BELOW_AGE: Duration = Duration::from_hours(7 * 24);

/// The shortest purge delay that we mention to the user, unless `--older-than` is even shorter.
///
/// A purge measures a record's age from the consumer's last checkpoint instead of from now, so it keeps records a
/// little longer. While a consumer is running, this delay is always a few seconds, which is not worth mentioning.
const NORMAL_DELAY: Duration = Duration::from_mins(1);

pub(crate) async fn check<S: Store>(session: &Session<S>) -> Result<()> {
    let health = health(session).await?;
    let expand_commands = |text: &str| session.suggest.expand_commands(text);
    if session.json {
        let findings = health.findings().iter().map(|finding| {
            let (problem, remedy) = (expand_commands(&finding.problem), expand_commands(&finding.remedy));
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
                clean_lines(&expand_commands(&finding.problem)),
                clean_lines(&expand_commands(&finding.remedy)),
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
    // Print the informational notes only on a terminal. Scripts expect the output to be just the word `healthy`.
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

/// Checks the store itself, and then each group (or only the `--group` group) for problems that its consumers have
/// recorded and for overdue work.
async fn health<S: Store>(session: &Session<S>) -> inbox::Result<Health> {
    let group = session.group.as_ref().unwrap_or(session.inbox.group());
    let inbox = session.inbox.for_group(group.clone())?;
    // The check needs no overall timeout, because `--timeout` already applies to each store call.
    let mut health = inbox.check_without_limit().await?;
    let groups = match &session.group {
        Some(chosen) => vec![chosen.clone()],
        None => match inbox.groups().await {
            // Consumers don't need the privilege to list groups, so lacking it does not make the store unhealthy.
            Err(error) if error.kind() == ErrorKind::Denied => Vec::new(),
            // The check has already found a fault. Report that instead of this error, which is only a symptom.
            Err(_) if !health.is_healthy() => Vec::new(),
            groups => groups?,
        },
    };
    for other in groups.iter().filter(|other| *other != group) {
        inbox.for_group(other.clone())?.check_consumers(&mut health).await?;
    }
    overdue::report(session, &groups, &mut health).await;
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
    if options.older_than < CONFIRM_BELOW_AGE && !options.dry_run && !options.yes && can_ask() {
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
                // Allow a dry run on a standby database, which can count records but rejects reads of the checkpoint
                // table.
                Err(error) if options.dry_run && error.kind() == ErrorKind::Unavailable => Duration::ZERO,
                delay => delay?,
            };
            let count = if options.dry_run {
                inbox.count_old(options.older_than).await?
            } else {
                // Write the audit log line first, because even an interrupted purge deletes records.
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
        if delay >= NORMAL_DELAY.min(options.older_than) {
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
