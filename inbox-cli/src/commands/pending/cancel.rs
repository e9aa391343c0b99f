//! `inbox pending cancel`

use inbox::{Cancellation, PendingMessage, PendingState};
use serde_json::json;

use super::choose::find;
use super::rows::table_of;
use crate::args::Cancel;
use crate::confirm::{ask, can_ask};
use crate::failure::{Failure, Result, code};
use crate::session::{Session, Store};
use crate::text::{clean, echo};

pub(crate) async fn cancel<S: Store>(session: &Session<S>, Cancel { id: typed, yes }: &Cancel) -> Result<()> {
    let (inbox, pending) = find(session, typed, "canceled").await?;
    let (id, name) = (pending.message.id, echo(&typed.text));
    if pending.state == PendingState::Leased {
        let problem = format!("nothing was canceled, because the store has only a lease on the message {name}");
        return Err(Failure::new(code::FAILED, problem + "; stop the process that runs it"));
    }
    // A canceled message counts as one whose handler never committed.
    if pending.may_have_effects() {
        let problem = format!("nothing was canceled, because the message {name} may already have had effects");
        return Err(Failure::new(
            code::FAILED,
            problem + "; check them, and then retry or discard it",
        ));
    }
    if !yes {
        confirm(pending)?;
    }
    let mut tx = inbox.store().begin().await?;
    let cancellation = inbox.cancel(&mut tx, id).await?;
    inbox.store().commit(tx).await?;
    let caution = match cancellation {
        Cancellation::Cancelled => "",
        Cancellation::Interrupted => {
            ". A consumer had dequeued it, so its step may have run. A running step stops when its lease is next renewed."
        }
        Cancellation::NotFound => {
            return Err(Failure::not_found(format!(
                "nothing was canceled, because the message {name} has just ended; `{}` shows how",
                session.suggest.in_group(inbox.group(), &format!("show {id}"))
            )));
        }
    };
    let group = inbox.group().as_str();
    tracing::info!(group = %clean(group), change = "cancel", message_ids = ?[id.as_uuid()], "an operator canceled a message");
    let was_dequeued = cancellation == Cancellation::Interrupted;
    session.print(
        &json!({"id": id.to_string(), "group": group, "result": "canceled", "was_dequeued": was_dequeued}),
        &format!("{}: {name} canceled{caution}", clean(group)),
    )
}

fn confirm(pending: PendingMessage) -> Result<()> {
    if !can_ask() {
        return Err(Failure::usage(
            "canceling cannot be undone and needs --yes, because there is no terminal to confirm on",
        ));
    }
    eprint!("{}", table_of(&[pending]));
    ask(
        "Cancel it? This deletes its payload, and cannot be undone.",
        "nothing was canceled",
    )
}
