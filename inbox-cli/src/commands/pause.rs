//! `inbox pause` and `inbox resume`

use std::time::SystemTime;

use inbox::Inbox;
use serde_json::json;

use crate::failure::{Failure, Result};
use crate::session::{Session, Store};
use crate::text::{age, clean, time};

pub(crate) async fn pause<S: Store>(session: &Session<S>) -> Result<()> {
    let inbox = require_group(session).await?;
    let group = clean(inbox.group().as_str());
    let (result, state) = if inbox.pause().await? {
        tracing::info!(%group, change = "pause", "an operator paused the group");
        (
            "paused",
            "paused. Its consumers finish the messages in progress, and start no new ones",
        )
    } else {
        ("unchanged", "already paused")
    };
    let since = inbox.paused_since().await?;
    let resume = session.suggest.in_group(inbox.group(), "resume");
    session.print(
        &json!({"group": inbox.group().as_str(), "result": result, "paused_since": since.map(time)}),
        &format!("{group}: {state}.\nTo continue: {resume}"),
    )
}

pub(crate) async fn resume<S: Store>(session: &Session<S>) -> Result<()> {
    let inbox = require_group(session).await?;
    let group = clean(inbox.group().as_str());
    let (result, state) = if inbox.resume().await? {
        tracing::info!(%group, change = "resume", "an operator resumed the group");
        ("resumed", "resumed")
    } else {
        ("unchanged", "not paused")
    };
    session.print(
        &json!({"group": inbox.group().as_str(), "result": result, "paused_since": null}),
        &format!("{group}: {state}."),
    )
}

/// Formats a pause as "paused since TIME (AGE ago)".
pub(super) fn describe(since: SystemTime) -> String {
    format!("paused since {} ({} ago)", time(since), age(since))
}

/// Returns the inbox of the `--group` group. The option is required, so that omitting it by mistake cannot pause or
/// resume every group.
pub(super) async fn require_group<S: Store>(session: &Session<S>) -> Result<Inbox<S>> {
    let inbox = match session.group {
        Some(_) => session.inboxes().await?.pop(),
        None => None,
    };
    inbox.ok_or_else(|| Failure::usage("name the group with --group; `inbox stats` lists the groups"))
}
