//! `inbox pending list --by-error`, `--by-subject` and `--blocked`

use inbox::input::exact_subject;
use inbox::{ConsumerGroup, ErrorCount, PendingFilter, PendingState};
use serde_json::json;

use super::rows::{HEADINGS, Json, blocking_hint, hide_unused, row, subject_cell};
use crate::args::List;
use crate::failure::Result;
use crate::session::{Session, Store, note, print, print_json};
use crate::shell::flag;
use crate::suggest::Suggester;
use crate::text::{age, clean, count, exact_time, fit_to_terminal, hide_if_empty, table, time};

pub(super) async fn by_error<S: Store>(session: &Session<S>, options: &List) -> Result<()> {
    let filter = options.filter.with_default_states(&[PendingState::Dead]);
    let mut rows = vec![["COUNT", "OLDEST", "GROUP", "ERROR"].map(str::to_owned).to_vec()];
    let (mut hint, mut left_out) = (None, 0);
    for inbox in session.inboxes().await? {
        let (group, errors) = (
            inbox.group().as_str(),
            inbox.group_errors(&filter, options.limit as usize).await?,
        );
        left_out += errors.left_out;
        for error in &errors.groups {
            let (pattern, count, oldest) = (&error.pattern, error.count, error.oldest);
            if session.json {
                let shown = error.snapshot.to_string();
                print_json(&json!({
                    "group": group, "error": pattern, "example": error.example, "count": count, "oldest": time(oldest),
                    "shown": shown,
                }))?;
            }
            rows.push(vec![count.to_string(), age(oldest), clean(group), clean(pattern)]);
            if error.example != *pattern {
                let example = format!("  such as: {}", clean(&error.example));
                rows.push(vec![String::new(), String::new(), String::new(), example]);
            }
            hint = hint.or_else(|| retry_hint(&session.suggest, inbox.group(), &filter, error));
        }
    }
    match (rows.len(), &filter.states[..]) {
        _ if session.json => {}
        (1, [PendingState::Dead]) => print("No dead letters.\n")?,
        (1, _) => print("No messages.\n")?,
        _ => print(table(&rows) + &hint.unwrap_or_default())?,
    }
    if left_out > 0 {
        note(&format!(
            "not shown: {} with other errors; use --limit",
            count(left_out, "message")
        ));
    }
    Ok(())
}

/// Suggests a command that retries exactly the dead letters that `--by-error` has counted under `error`.
///
/// Returns `None` if the handler marked the error as permanent ("poison"), because a retry would fail again. Also
/// returns `None` if the error text is blank, or if the listed messages are not dead letters.
fn retry_hint(
    suggest: &Suggester,
    group: &ConsumerGroup,
    filter: &PendingFilter,
    error: &ErrorCount,
) -> Option<String> {
    if error.is_poison() || error.pattern.trim().is_empty() || filter.states != [PendingState::Dead] {
        return None;
    }
    let options = [
        ("error-group", Some(clean(&error.pattern))),
        ("error", filter.error.clone()),
        ("text", filter.text.clone()),
        ("subject", filter.subject.clone()),
        ("ordering-key", filter.ordering_key.clone()),
        ("priority", filter.priority.map(|priority| priority.as_str().into())),
        ("tenant", filter.tenant.clone()),
        ("since", filter.since.map(exact_time)),
        ("until", filter.until.map(exact_time)),
        ("shown", Some(error.snapshot.to_string())),
    ];
    let options: Vec<String> = options
        .into_iter()
        .filter_map(|(name, value)| Some(flag(name, &value?)))
        .collect();
    let command = suggest.in_group(group, &format!("pending retry {}", options.join(" ")));
    Some(format!("To retry one kind of failure: {command}\n"))
}

pub(super) async fn by_subject<S: Store>(session: &Session<S>, options: &List) -> Result<()> {
    let filter = options.filter.with_default_states(&[PendingState::Waiting]);
    let mut rows = vec![
        ["COUNT", "SCHEDULED", "OLDEST", "GROUP", "SUBJECT"]
            .map(str::to_owned)
            .to_vec(),
    ];
    let mut left_out = 0;
    for inbox in session.inboxes().await? {
        let group = inbox.group().as_str();
        let subjects = inbox.group_subjects(&filter, options.limit as usize).await?;
        left_out += subjects.left_out;
        for counted in &subjects.groups {
            let (subject, count, scheduled) = (&counted.subject, counted.count, counted.scheduled);
            if session.json {
                print_json(&json!({
                    "group": group, "subject": subject, "filter": exact_subject(subject), "count": count,
                    "scheduled": scheduled, "oldest": time(counted.oldest),
                }))?;
            }
            rows.push(vec![
                count.to_string(),
                scheduled.to_string(),
                age(counted.oldest),
                clean(group),
                subject_cell(subject),
            ]);
        }
    }
    hide_if_empty(&mut rows, 1, "0");
    match (rows.len(), &filter.states[..]) {
        _ if session.json => {}
        (1, [PendingState::Waiting]) => print("No waiting messages.\n")?,
        (1, _) => print("No messages.\n")?,
        _ => print(table(&rows))?,
    }
    if left_out > 0 {
        note(&format!(
            "not shown: {} with other subjects; use --limit",
            count(left_out, "message")
        ));
    }
    Ok(())
}

pub(super) async fn blocked<S: Store>(session: &Session<S>, options: &List) -> Result<()> {
    let key = options.filter.conditions.ordering_key.as_deref();
    let headings = ["ORDERING KEY", "BEHIND", "BLOCKED BY"].iter().chain(&HEADINGS[1..]);
    let (mut rows, mut is_truncated) = (vec![headings.map(ToString::to_string).collect()], false);
    let mut blockers = Vec::new();
    for inbox in session.inboxes().await? {
        let keys = inbox.blocked(key, options.limit.saturating_add(1)).await?;
        is_truncated |= keys.len() > options.limit as usize;
        for key in keys.into_iter().take(options.limit as usize) {
            if session.json {
                let mut json = json!(Json::from(&key.first));
                json["ordering_key"] = json!(key.ordering_key);
                json["behind"] = json!(key.behind);
                print_json(&json)?;
            }
            rows.push([vec![clean(&key.ordering_key), key.behind.to_string()], row(&key.first)].concat());
            blockers.push(key.first);
        }
    }
    hide_unused(&mut rows, &["PRIORITY", "PROGRESS"]);
    match rows.len() {
        _ if session.json => {}
        1 => print("No ordering key is blocked.\n")?,
        _ => print(fit_to_terminal(&table(&rows)) + blocking_hint(blockers.iter()))?,
    }
    if is_truncated {
        note("there are more blocked keys; use --limit");
    }
    Ok(())
}
