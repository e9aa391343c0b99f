//! `inbox stats`

use std::time::{Duration, SystemTime};

use console::{Term, style};
use inbox::{GroupStats, Inbox};
use serde::Serialize;

use crate::args::Stats;
use crate::commands::pause;
use crate::commands::pending::blocks_key;
use crate::failure::Result;
use crate::session::{Session, Store, note, print, print_json};
use crate::text::{age, clean, fit_to_terminal, hide_if_empty, table, time};

/// How many of a group's ordering keys to check for a blocking dead letter, those with the longest queues.
const MAX_BLOCKED_KEYS: u32 = 20;

struct Group {
    stats: GroupStats,
    /// Whether messages wait behind a dead letter with their ordering key.
    is_blocked: bool,
    /// When the group was paused, or `Ok(None)` if it is not paused. Reading this can fail on a standby database, or
    /// for lack of a privilege. We keep the error instead of failing the command, because the counts are still useful.
    paused_since: inbox::Result<Option<SystemTime>>,
}

impl Group {
    fn pause(&self) -> Option<SystemTime> {
        *self.paused_since.as_ref().ok()?
    }
}

#[derive(Serialize)]
struct Json<'a> {
    group: &'a str,
    done: u64,
    waiting: u64,
    running: u64,
    dead: u64,
    discarded: u64,
    leased: u64,
    per_minute: u64,
    done_per_minute: u64,
    failed_per_minute: u64,
    oldest_done: Option<String>,
    oldest_waiting: Option<String>,
    oldest_running: Option<String>,
    oldest_dead: Option<String>,
    is_estimate: bool,
    is_paused: Option<bool>,
    paused_since: Option<String>,
}

impl<'a> From<&'a Group> for Json<'a> {
    fn from(group: &'a Group) -> Self {
        let stats = &group.stats;
        let (records, pending) = (&stats.records, &stats.pending);
        Self {
            group: stats.group.as_str(),
            done: stats.done(),
            waiting: pending.waiting,
            running: pending.running,
            dead: pending.dead,
            discarded: pending.discarded,
            leased: pending.leased,
            per_minute: records.per_minute[0],
            done_per_minute: stats.done_per_minute[0],
            failed_per_minute: stats.failed_per_minute[0],
            oldest_done: records.oldest.map(time),
            oldest_waiting: pending.oldest_waiting.map(time),
            oldest_running: pending.oldest_running.map(time),
            oldest_dead: pending.oldest_dead.map(time),
            is_estimate: records.is_estimate,
            is_paused: group.paused_since.as_ref().ok().map(Option::is_some),
            paused_since: group.pause().map(time),
        }
    }
}

pub(crate) async fn stats<S: Store>(session: &Session<S>, options: &Stats) -> Result<()> {
    let terminal = Term::stdout();
    let mut lines = 0;
    loop {
        let stats = count_groups(session).await;
        if session.group.is_some() && stats.as_ref().is_ok_and(Vec::is_empty) {
            session.inboxes().await?; // fails with an error that lists the existing groups
        }
        let text = match stats {
            Ok(stats) if session.json => {
                stats.iter().try_for_each(|stats| print_json(&Json::from(stats)))?;
                String::new()
            }
            // Truncate lines to the terminal width. The next refresh erases by line count, so a wrapped line would
            // leave text behind.
            Ok(stats) if options.watch => {
                // Omit hints that do not fit: a truncated command could name another store or group.
                let hints: String = hints(session, &stats)
                    .filter(|hint| fit_to_terminal(hint) == *hint)
                    .collect();
                fit_to_terminal(&text(&stats)) + &hints
            }
            Ok(stats) => text(&stats) + &hints(session, &stats).collect::<String>(),
            // Continue to watch while the database restarts.
            Err(error) if options.watch && error.is_retryable() => {
                let problem = format!("{error}; trying again");
                if session.json {
                    note(&problem);
                    String::new()
                } else {
                    fit_to_terminal(&(clean(&problem) + "\n"))
                }
            }
            Err(error) => return Err(error.into()),
        };
        if terminal.is_term() {
            terminal.clear_last_lines(lines)?;
        } else if lines > 0 {
            print("\n")?;
        }
        lines = text.lines().count();
        print(text)?;
        if !options.watch {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
}

async fn count_groups<S: Store>(session: &Session<S>) -> inbox::Result<Vec<Group>> {
    let mut stats = Vec::new();
    for group in session.groups().await? {
        if session.group.as_ref().is_none_or(|chosen| *chosen == group) {
            let inbox = session.inbox.for_group(group)?;
            let counts = inbox.group_stats(1).await?;
            stats.push(Group {
                is_blocked: !session.json && is_blocked(&inbox, &counts).await?,
                stats: counts,
                paused_since: inbox.paused_since().await,
            });
        }
    }
    Ok(stats)
}

async fn is_blocked<S: Store>(inbox: &Inbox<S>, stats: &GroupStats) -> inbox::Result<bool> {
    if stats.pending.dead == 0 || stats.pending.waiting == 0 {
        return Ok(false);
    }
    let keys = inbox.blocked(None, MAX_BLOCKED_KEYS).await?;
    Ok(keys.iter().any(|key| blocks_key(&key.first)))
}

fn hints<S>(session: &Session<S>, groups: &[Group]) -> impl Iterator<Item = String> {
    let command = session.suggest.command("pending list --by-error");
    let has_dead = groups.iter().any(|group| group.stats.pending.dead > 0);
    let paused = groups.iter().filter(|group| group.pause().is_some());
    let resume = paused.map(|group| session.suggest.in_group(&group.stats.group, "resume"));
    let dead = has_dead.then(|| format!("`{command}` shows why messages are dead.\n"));
    let command = session.suggest.command("pending list --blocked");
    let is_blocked = groups.iter().any(|group| group.is_blocked);
    let blocked = is_blocked.then(|| format!("`{command}` shows the blocked ordering keys.\n"));
    resume
        .map(|command| format!("`{command}` ends the pause.\n"))
        .chain(dead)
        .chain(blocked)
}

fn text(groups: &[Group]) -> String {
    if groups.is_empty() {
        return "No messages have been processed yet.\n".into();
    }
    let headings = [
        "GROUP",
        "DEAD",
        "WAITING",
        "RUNNING",
        "DISCARDED",
        "LEASED",
        "DONE",
        "LAST MINUTE",
    ];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    for Group { stats: group, .. } in groups {
        let (records, pending) = (&group.records, &group.pending);
        let estimate = if records.is_estimate { "~" } else { "" };
        let dead = count(pending.dead, pending.oldest_dead);
        rows.push(vec![
            clean(group.group.as_str()),
            if pending.dead > 0 {
                style(dead).red().to_string()
            } else {
                dead
            },
            count(pending.waiting, pending.oldest_waiting),
            count(pending.running, pending.oldest_running),
            pending.discarded.to_string(),
            pending.leased.to_string(),
            format!("{estimate}{}", count(group.done(), records.oldest)),
            format!(
                "{estimate}{} done, {} failed",
                group.done_per_minute[0], group.failed_per_minute[0]
            ),
        ]);
    }
    // Most groups never have leased or discarded messages.
    for column in [5, 4] {
        hide_if_empty(&mut rows, column, "0");
    }
    let mut text = fit_to_terminal(&table(&rows));
    text += "In parentheses: the age of the oldest message.\n";
    if groups.iter().any(|group| group.stats.records.is_estimate) {
        text += "~ marks an estimate.\n";
    }
    for group in groups {
        if let Some(since) = group.pause() {
            let line = format!("{} is {}.", clean(group.stats.group.as_str()), pause::describe(since));
            text = text + &style(line).yellow().to_string() + "\n";
        }
        if group.is_blocked {
            let name = clean(group.stats.group.as_str());
            let line = format!("In {name}, messages wait until you retry or discard a dead letter.");
            text = text + &style(line).red().to_string() + "\n";
        }
    }
    text
}

/// Formats a message count with the age of the oldest message, such as `3 (5m)`.
fn count(messages: u64, oldest: Option<SystemTime>) -> String {
    match oldest {
        Some(oldest) if messages > 0 => format!("{messages} ({})", age(oldest)),
        _ => messages.to_string(),
    }
}
