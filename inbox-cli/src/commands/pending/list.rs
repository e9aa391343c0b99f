//! `inbox pending list`, `count` and `export`

use std::io::{BufWriter, Write, stdout};

use inbox::PendingState::{self, Dead, Leased, Running, Waiting};
use serde_json::json;

use super::rows::{Json, table_of};
use super::{choose, summaries};
use crate::args::{Export, Filter, List};
use crate::failure::Result;
use crate::session::{Session, Store, note, print, print_json};
use crate::text::{self, clean};

const UNFINISHED_STATES: &[PendingState] = &[Waiting, Running, Dead, Leased];

pub(crate) async fn list<S: Store>(session: &Session<S>, options: &List) -> Result<()> {
    choose::mention_misplaced_wildcard(&options.filter);
    if options.by_subject {
        return summaries::by_subject(session, options).await;
    }
    if options.by_error {
        return summaries::by_error(session, options).await;
    }
    if options.blocked {
        return summaries::blocked(session, options).await;
    }
    let (mut messages, mut is_truncated) = (Vec::new(), false);
    for inbox in session.inboxes().await? {
        let mut scan = inbox.scan(&options.filter.with_default_states(UNFINISHED_STATES));
        for _ in 0..options.limit {
            match scan.next().await? {
                Some(message) if session.json => print_json(&Json::from(&message))?,
                Some(message) => messages.push(message),
                None => break,
            }
        }
        is_truncated |= scan.next().await?.is_some();
    }
    match &messages[..] {
        _ if session.json => {}
        [] => print("No messages.\n")?,
        messages => print(table_of(messages))?,
    }
    if is_truncated {
        note("there are more messages; use --limit");
    }
    Ok(())
}

pub(super) async fn count<S: Store>(session: &Session<S>, filter: &Filter) -> Result<()> {
    choose::mention_misplaced_wildcard(filter);
    for inbox in session.inboxes().await? {
        let (group, count) = (
            inbox.group().as_str(),
            inbox
                .count_matching(&filter.with_default_states(UNFINISHED_STATES))
                .await?,
        );
        session.print(
            &json!({"group": group, "count": count}),
            &format!("{}: {}", clean(group), text::count(count, "message")),
        )?;
    }
    Ok(())
}

pub(super) async fn export<S: Store>(session: &Session<S>, options: &Export) -> Result<()> {
    choose::mention_misplaced_wildcard(&options.filter);
    let mut output = BufWriter::new(stdout());
    for id in &options.ids {
        let (_, message) = choose::find(session, id, "exported").await?;
        writeln!(output, "{}", message.to_json())?;
    }
    if options.ids.is_empty() {
        for inbox in session.inboxes().await? {
            let mut scan = inbox.export(&options.filter.with_default_states(UNFINISHED_STATES));
            while let Some(message) = scan.next().await? {
                writeln!(output, "{}", message.to_json())?;
            }
        }
    }
    Ok(output.flush()?)
}
