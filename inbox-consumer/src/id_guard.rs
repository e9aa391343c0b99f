//! Keeps a process from starting with ids by which it would not recognize the group's records.
//!
//! A group's [`Order`] is in a row among its checkpoints, which is part of the stored format. Without the row, it is unordered.
//!
//! | the group is | an unordered process | a switching one | an ordered one |
//! | --- | --- | --- | --- |
//! | unordered | starts | begins the switch | starts if the group is new |
//! | switching | ends the switch | begins it again if its number differs | starts after a retention, with the same number |
//! | ordered | is refused | starts with the same number | starts with the same number |

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::{CheckpointTable, answer};
use inbox_core::{CheckpointRows, Error, ErrorKind, Inbox, Result, Transactions, from_ticks, to_ticks};
use serde_json::{Value, json};

use crate::ids::Order;
use crate::retention::Retention;
use crate::rows;

const ROW: &str = "ids";

const TICK: Duration = Duration::from_millis(1);

const HOW_TO_SWITCH: &str = "deploy `.ordered().switching_at(..)` first, and `.starting_at(..)` with the same number one \
                             retention later. If this is a new shard of an ordered group, copy the row `ids` of \
                             the checkpoints with its records";

/// Refuses a consumer whose ids do not fit those of its group, and otherwise notes them.
///
/// Returns [`ErrorKind::Conflict`] if another process has changed the row meanwhile.
pub(crate) async fn check_consumer<S: Transactions>(
    inbox: &Inbox<S>,
    own: Order,
    retention: Option<&Retention<S>>,
) -> Result<()> {
    let Some(row) = Row::read(inbox, own).await? else {
        return Ok(());
    };
    let group = inbox.group();
    match (row.order, own) {
        (stored, own) if stored == own => return Ok(()),
        (Order::Ordered { first }, own) if own.first() == Some(first) => return Ok(()),
        (Order::Ordered { first }, _) => {
            return Err(refusal(format!(
                "the group {group} has records with ordered ids, which this consumer would not recognize; add \
                 `.ordered().starting_at({first})` to its source of ids"
            )));
        }
        (_, Order::Unordered) => tracing::warn!(
            %group,
            "this consumer has unordered ids, so the group's switch to ordered ones has to begin again"
        ),
        (_, Order::Switching { first }) => tracing::warn!(
            %group, first,
            "the group begins its switch to ordered ids; all its processes need this setting before messages reach that \
             number, or checkpoints begin again, and a restore can repeat follow-ups"
        ),
        (Order::Switching { first }, Order::Ordered { .. }) => row.check_end_of_switch(first, own, retention)?,
        (Order::Unordered, Order::Ordered { .. }) => check_that_it_is_new(inbox, own, retention).await?,
    }
    row.replace(own).await
}

/// Warns if the ids of an outbox's follow-ups have changed. A refusal would not help, because consumers create them.
pub(crate) async fn check_relay<S: Transactions>(inbox: &Inbox<S>, own: Order) -> Result<()> {
    let Some(row) = Row::read(inbox, own).await?.filter(|row| row.order != own) else {
        return Ok(());
    };
    tracing::warn!(
        group = %inbox.group(), first = own.first(), before = row.order.first(),
        "this outbox has a new setting of `ordered_ids_from`; if it has sent follow-ups that would now get other ids, \
         receivers process them again after a restore. All processes need the same setting before causes reach its number"
    );
    match row.replace(own).await {
        // It then warns at each start.
        Err(error) if rows::is_refusal(&error) => Ok(()),
        noted => noted,
    }
}

async fn check_that_it_is_new<S: Transactions>(
    inbox: &Inbox<S>,
    own: Order,
    retention: Option<&Retention<S>>,
) -> Result<()> {
    let group = inbox.group();
    let has_records = match retention {
        Some(retention) => retention.finds_records(inbox).await?,
        None => None,
    };
    if has_records == Some(true) || has_had_consumers(inbox).await? {
        // The evidence may be from a process that has started beside this one.
        if Row::read(inbox, own)
            .await?
            .is_some_and(|row| row.order != Order::Unordered)
        {
            return Err(changed());
        }
        return Err(refusal(format!(
            "the group {group} has run with unordered ids, so this consumer would process redelivered messages again; \
             {HOW_TO_SWITCH}"
        )));
    }
    if has_records.is_none() {
        tracing::warn!(
            %group,
            "the group uses ordered ids from now on, and cannot tell whether it has records. If it is not new, redelivered \
             messages are processed again; then add `.switching_at({})` for as long as they can come",
            own.first().unwrap_or_default()
        );
    }
    Ok(())
}

async fn has_had_consumers<S: Transactions>(inbox: &Inbox<S>) -> Result<bool> {
    let Some(store) = inbox.store().checkpoints() else {
        return Ok(false);
    };
    let table = answer(inbox, CheckpointTable::read(store, inbox.group())).await?;
    Ok(!table.checkpoints()?.is_empty() || !table.notes()?.sources.is_empty())
}

struct Row<'i, S> {
    inbox: &'i Inbox<S>,
    read: CheckpointRows,
    order: Order,
    /// By the store's clock.
    since: SystemTime,
}

impl<'i, S: Transactions> Row<'i, S> {
    /// Returns `None` if the store keeps no such rows.
    async fn read(inbox: &'i Inbox<S>, own: Order) -> Result<Option<Self>> {
        let read = match rows::read(inbox, ROW).await {
            Err(error) if rows::is_refusal(&error) => {
                if own != Order::Unordered {
                    tracing::warn!(
                        group = %inbox.group(), error = format!("{error:#}"),
                        "cannot check that ordered ids fit the group's records; a change of this setting can repeat effects"
                    );
                }
                return Ok(None);
            }
            read => read?,
        };
        let (order, since) = match read.rows.get(ROW) {
            Some(text) => parse(text).ok_or_else(unreadable)?,
            None => (Order::Unordered, read.now),
        };
        Ok(Some(Self {
            inbox,
            read,
            order,
            since,
        }))
    }

    /// A message from before the switch has only an unordered record, even if its number is far ahead of the others.
    fn check_end_of_switch(&self, first: u64, own: Order, retention: Option<&Retention<S>>) -> Result<()> {
        let group = self.inbox.group();
        if own.first() != Some(first) {
            return Err(refusal(format!(
                "the group {group} switches to ordered ids at {first}, so this consumer would not recognize its records; use \
                 `.starting_at({first})`"
            )));
        }
        let since = humantime::format_rfc3339_seconds(self.since);
        let elapsed = self.read.now.duration_since(self.since).unwrap_or_default();
        let retention = retention
            .map(Retention::duration)
            .or_else(|| self.inbox.store().retention());
        if let Some(retention) = retention.filter(|retention| elapsed < *retention) {
            return Err(refusal(format!(
                "the group {group} began its switch to ordered ids at {since}, and still needs its earlier records; keep \
                 `.switching_at({first})` until {} after that",
                humantime::format_duration(retention)
            )));
        }
        // A process that kept running, or one of an earlier version, leaves no trace in the row.
        tracing::warn!(
            %group, first, %since,
            "the group ends its switch to ordered ids; if a process without that setting has had a message from this number \
             on, and a copy can still come, return to `switching_at`"
        );
        Ok(())
    }

    async fn replace(&self, order: Order) -> Result<()> {
        let since = to_ticks(self.read.now, TICK);
        let is_switching = matches!(order, Order::Switching { .. });
        let text = |first| json!({ "first": first, "switching": is_switching, "since": since }).to_string();
        let is_written = rows::swap(self.inbox, &self.read, ROW, order.first().map(text).as_deref()).await?;
        if is_written { Ok(()) } else { Err(changed()) }
    }
}

fn parse(text: &str) -> Option<(Order, SystemTime)> {
    let row: Value = serde_json::from_str(text).ok()?;
    let first = row["first"].as_u64()?;
    let order = if row["switching"].as_bool()? {
        Order::Switching { first }
    } else {
        Order::Ordered { first }
    };
    Some((order, from_ticks(row["since"].as_i64()?, TICK)?))
}

fn refusal(text: String) -> Error {
    Error::new(ErrorKind::InvalidInput, text)
}

fn changed() -> Error {
    Error::new(
        ErrorKind::Conflict,
        "another process has just noted the group's ids; try again",
    )
}

fn unreadable() -> Error {
    let text = "cannot read which ids the group uses; a newer version of the inbox, or another program, has written the row \
                `ids` among the checkpoints";
    Error::new(ErrorKind::Schema, text)
}
