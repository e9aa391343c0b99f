//! Prevents a consumer from starting with message ids that would not match the group's existing records. This module
//! checks the format of the ids, and [`IdSourceCheck`] checks where they are read from.
//!
//! A message's id has two possible formats. An *unordered* id is a plain hash. An *ordered* id starts with the
//! message's sequence number or timestamp. A process that uses only one format cannot see records in the other, and
//! would process duplicates again. A group therefore migrates through a *switching* phase, in which it records both
//! ids.
//!
//! The table shows what happens when a consumer starts. `first` is the lowest message number that gets an ordered id.
//! `end` is the number from which messages get *only* an ordered id.
//!
//! | group's stored setting | unordered consumer | switching consumer | ordered consumer |
//! | --- | --- | --- | --- |
//! | unordered | starts | begins the switch | starts if the group is new |
//! | switching | aborts the switch | restarts the switch if `first` differs | starts after one retention period, if `first` matches |
//! | ordered | is rejected | starts if `first` matches | starts if the range matches, or stores a later `end` |

use async_trait::async_trait;
use futures_util::future::join_all;
use inbox_core::for_consumers::ordered::IdOrder;
use inbox_core::for_consumers::state::{GroupState, IdOrderRow, Rows, is_refusal};
use inbox_core::{Error, ErrorKind, Result, Transactions};
use tokio::sync::OnceCell;

use crate::broker::ids::OrderedIds;
use crate::engine::extension::Extension;
use crate::engine::options::{GroupKind, Sources};
use crate::engine::parts::{Parts, Shard};
use crate::engine::store::{AnyInbox, is_out_of_space, with_store_timeout};
use crate::group::history::GroupHistory;
use crate::group::id_source::IdSourceCheck;
use crate::group::retention::Retention;

const HOW_TO_SWITCH: &str = "deploy `.ordered().switching_at(..)` first, and `.switched_during(..)` one retention later. If \
                             the group has had ordered ids and has lost its checkpoints, use its former first number, or \
                             else 0. If this is a new shard of an ordered group, copy the row `ids` of the checkpoints";

/// How many pending messages are read at once.
const PAGE_SIZE: u32 = 1_000;

/// A startup check that the consumer's [id format](self) is compatible with the format that its group has stored.
/// Updates the stored format as the group migrates.
pub(crate) struct IdGuard {
    /// `None` for a consumer without a broker.
    ids: Option<Ids>,
    source: Option<IdSourceCheck>,
    /// Caches [`any_shard_has_run`], which queries every shard, so that each shard's check does not repeat it.
    has_used_shard: OnceCell<bool>,
}

impl IdGuard {
    pub(crate) fn new(parts: &Parts) -> Result<Self> {
        Ok(Self {
            ids: Ids::of(parts)?,
            source: IdSourceCheck::of(parts),
            has_used_shard: OnceCell::new(),
        })
    }

    async fn check_ordered(&self, parts: &Parts, shard: &Shard, ids: &OrderedIds) -> Result<()> {
        let inbox = &shard.inbox;
        let read = match GroupState::of(inbox).read::<IdOrderRow>().await {
            Err(error) if is_refusal(&error) => {
                let text = format!("ordered ids need the table of checkpoints: {error}");
                return Err(Error::new(error.kind(), text).with_source(error));
            }
            read => read?,
        };
        let configured = ids.order();
        match (read.order()?, configured) {
            (stored, configured) if stored == configured => return Ok(()),
            (IdOrder::Ordered { first, end }, _) if configured.first() != Some(first) => {
                return Err(mismatch_error(inbox, first, end));
            }
            (IdOrder::Ordered { .. }, IdOrder::Switching { .. }) => return Ok(()),
            (IdOrder::Ordered { first, end: stored }, IdOrder::Ordered { end, .. }) => {
                if end < stored {
                    return Err(mismatch_error(inbox, first, stored));
                }
                check_pending_messages(inbox, ids, end).await?;
            }
            (IdOrder::Unordered, IdOrder::Ordered { .. }) => self.check_group_is_new(parts, shard, configured).await?,
            (IdOrder::Switching { first }, IdOrder::Ordered { end, .. }) => {
                check_numbers(inbox, first, configured)?;
                check_switch_age(inbox, &read, first, Retention::of(&parts.options, shard).as_ref())?;
                check_pending_messages(inbox, ids, end).await?;
            }
            _ => tracing::warn!(
                code = "ordered_ids_switch_started",
                group = %inbox.group(), first = configured.first(),
                help = "Finish deploying to all instances before the sequence number or timestamp in incoming ids \
                        reaches `first`. Otherwise, checkpoints start over, and a database restore can resend outbox \
                        messages under new ids. See docs/src/ordered-ids.md.",
                "the group started switching to time-ordered message ids; if the deployment finishes too late, a \
                 restore could send duplicate messages"
            ),
        }
        store_order(inbox, &read, configured).await
    }

    async fn check_group_is_new(&self, parts: &Parts, shard: &Shard, configured: IdOrder) -> Result<()> {
        let group = shard.inbox.group();
        let history = unordered_history(parts, shard).await?;
        if history == GroupHistory::HasRun || *self.has_used_shard.get_or_init(|| any_shard_has_run(parts)).await {
            return Err(startup_error(format!(
                "the group {group} has run with unordered ids, so this consumer would process redelivered messages again; \
                 {HOW_TO_SWITCH}"
            )));
        }
        if history == GroupHistory::Unknown {
            tracing::warn!(
                code = "ordered_ids_history_unknown",
                %group,
                help = format!(
                    "No action is needed for a new group. Otherwise, add `.switching_at({})` for as long as older \
                     messages can be redelivered.",
                    configured.first().unwrap_or_default()
                ),
                "the group now uses time-ordered message ids; any messages that it processed before this change run \
                 again if redelivered"
            );
        }
        Ok(())
    }
}

#[async_trait]
impl Extension for IdGuard {
    /// Compares the consumer's id format with the one stored in this shard. Starts over if another process changes the
    /// stored format during the check.
    async fn check_shard(&self, parts: &Parts, shard_index: usize) -> Result<()> {
        let shard @ Shard { inbox, health, .. } = &parts.shards[shard_index];
        if let GroupKind::Outbox(follow_ups) = parts.options.group {
            return health.retry(|| check_relay(inbox, follow_ups)).await;
        }
        // Store nothing until both checks have passed. Otherwise, a rejected deployment could lock out the former.
        let outdated = match &self.source {
            Some(source) => health.retry(|| source.compare(parts, inbox)).await?.map(|_| source),
            None => None,
        };
        match &self.ids {
            Some(Ids::Unordered) => health.retry(|| check_unordered(inbox)).await?,
            Some(Ids::Ordered(ids)) => health.retry(|| self.check_ordered(parts, shard, ids)).await?,
            None => {}
        }
        match outdated {
            Some(source) => health.retry(|| source.store(parts, inbox)).await,
            None => Ok(()),
        }
    }
}

/// The kind of ids that a consumer derives for broker messages.
enum Ids {
    Unordered,
    Ordered(OrderedIds),
}

impl Ids {
    /// Returns `None` for a consumer without a broker.
    fn of(parts: &Parts) -> Result<Option<Self>> {
        if parts.options.sources == Sources::Store {
            return Ok(None);
        }
        let ordered = match parts.broker.id_source() {
            Some(source) => source.ordered_to_check()?,
            None => None,
        };
        Ok(Some(ordered.map_or(Self::Unordered, Self::Ordered)))
    }
}

async fn check_unordered(inbox: &AnyInbox) -> Result<()> {
    let group = inbox.group();
    let read = match GroupState::of(inbox).read::<IdOrderRow>().await {
        Err(error) if error.kind() == ErrorKind::Denied => {
            tracing::warn!(
                code = "ordered_ids_setting_unreadable",
                %group, error = format!("{error:#}"),
                help = "Allow the consumer's database user to read the `inbox_checkpoints` table, then restart. \
                        Nothing is at risk if no consumer of this group has used `.ordered()` ids.",
                "no permission to read the group's id format; if the group uses time-ordered ids, this consumer \
                 reprocesses redelivered messages"
            );
            return Ok(());
        }
        // The table that stores the group's id format is missing or unsupported. A consumer with ordered ids cannot
        // start without that table, so the group must be using unordered ids, like us.
        Err(error) if is_refusal(&error) => return Ok(()),
        read => read?,
    };
    match read.order()? {
        IdOrder::Unordered => Ok(()),
        IdOrder::Switching { .. } => {
            tracing::warn!(
                code = "ordered_ids_switch_reverted",
                %group,
                help = "Check whether this rollback was intended. Finish the messages in `inbox pending list`, because \
                        a late duplicate of one with an ordered id would run too. The switch must then start again; \
                        see docs/src/ordered-ids.md.",
                "this consumer lacks `.ordered()`, which cancels the group's switch to time-ordered message ids; \
                 unfinished messages could run twice"
            );
            store_order(inbox, &read, IdOrder::Unordered).await
        }
        IdOrder::Ordered { first, end } => Err(mismatch_error(inbox, first, end)),
    }
}

/// Warns if an outbox's `ordered_ids_from` setting, which determines the ids of outgoing messages, has changed since a
/// relay last started.
///
/// Refusing to start would not help. The relay only publishes messages, and the consumers that enqueue them have
/// already assigned their ids.
async fn check_relay(inbox: &AnyInbox, configured: IdOrder) -> Result<()> {
    let group = inbox.group();
    let read = match GroupState::of(inbox).read::<IdOrderRow>().await {
        Err(error) if is_refusal(&error) => {
            if configured != IdOrder::Unordered {
                tracing::warn!(
                    code = "outbox_id_setting_unchecked",
                    %group, error = format!("{error:#}"),
                    help = "Fix the cause in `error`, and keep the setting the same across deployments.",
                    "cannot check whether the outbox's id setting `ordered_ids_from` changed; if it did, a database \
                     restore could send duplicate messages"
                );
            }
            return Ok(());
        }
        read => read?,
    };
    let stored = read.order()?;
    if stored == configured {
        return Ok(());
    }
    tracing::warn!(
        code = "outbox_id_setting_changed",
        %group, first = configured.first(), before = stored.first(),
        help = "It changed from `before` to `first`. Deploy it to all instances before the number in incoming message \
                ids reaches `first`. Only messages that were already sent and would now get other ids are at risk. See \
                docs/src/ordered-ids.md.",
        "the outbox's id setting `ordered_ids_from` changed; after a database restore, receivers could process resent \
         messages twice"
    );
    match store_order(inbox, &read, configured).await {
        // Start even if we cannot store the new setting. The only consequence is that the next start warns again.
        Err(error) if is_refusal(&error) || is_out_of_space(inbox, &error) => Ok(()),
        result => result,
    }
}

/// Checks whether the group has run in this shard with [unordered](self) ids. Fails with a conflict if the shard's
/// stored id format is no longer unordered.
async fn unordered_history(parts: &Parts, shard: &Shard) -> Result<GroupHistory> {
    let history = GroupHistory::load(&shard.inbox, Retention::of(&parts.options, shard).as_ref()).await?;
    // Read the stored id format again. A process with ordered ids may have started since our caller read it, and we
    // must not mistake that process's records for unordered ones.
    let read = GroupState::of(&shard.inbox).read::<IdOrderRow>().await?;
    if read.order()? != IdOrder::Unordered {
        return Err(conflict_error());
    }
    Ok(history)
}

/// Returns whether the group has run with [unordered](self) ids in any shard. Ignores unreachable shards, which get
/// their own check once they respond.
///
/// Suppose that a consumer with ordered ids is deployed by mistake, and we checked each shard separately. An empty
/// shard would accept the consumer and store "ordered", while a used shard would reject it. After the deployment is
/// reverted, the empty shard would reject the old consumer, so neither version could start.
async fn any_shard_has_run(parts: &Parts) -> bool {
    if parts.shards.len() == 1 {
        return false;
    }
    let histories = join_all(parts.shards.iter().map(|shard| unordered_history(parts, shard))).await;
    histories
        .iter()
        .any(|history| matches!(history, Ok(GroupHistory::HasRun)))
}

fn check_numbers(inbox: &AnyInbox, first: u64, configured: IdOrder) -> Result<()> {
    if configured.first() == Some(first) && configured.records_twice(first) {
        return Ok(());
    }
    Err(startup_error(format!(
        "the group {} switches to ordered ids at {first}, so this consumer would not recognize its records; use \
         `.switched_during({first}..END)`, where END is a number that messages reach only after this deployment",
        inbox.group()
    )))
}

/// Fails if the group has not yet recorded both id formats, ordered and unordered, for a full retention period.
///
/// A message that was processed before that phase has a record only under its unordered id. Once the phase ends, we may
/// look up only its ordered id, and would process a duplicate again. After one retention period, those old records are
/// no longer needed.
fn check_switch_age(
    inbox: &AnyInbox,
    read: &Rows<IdOrderRow>,
    first: u64,
    retention: Option<&Retention<'_>>,
) -> Result<()> {
    let since = read.stored_at()?;
    let age = read.now().duration_since(since).unwrap_or_default();
    let retention = retention
        .map(Retention::duration)
        .or(inbox.store().retention(inbox.group()));
    match retention {
        Some(retention) if age < retention => Err(startup_error(format!(
            "the group {} began its switch to ordered ids at {}, and still needs its earlier records; keep \
             `.switching_at({first})` until {} after that",
            inbox.group(),
            humantime::format_rfc3339_seconds(since),
            humantime::format_duration(retention)
        ))),
        Some(_) => Ok(()),
        None => {
            tracing::warn!(
                code = "ordered_ids_switch_age_unknown",
                group = %inbox.group(), since = %humantime::format_rfc3339_seconds(since),
                help = "No retention is set, so check yourself whether messages from before `since` can still be \
                        redelivered. If they can, with a number beyond the range in the `switched_during` setting, \
                        deploy `switching_at` again. See docs/src/ordered-ids.md.",
                "the switch to time-ordered message ids may be ending too early; duplicates of older messages could \
                 run again"
            );
            Ok(())
        }
    }
}

/// Fails if a pending message (such as a retry or a dead letter) would lose its protection against duplicates when the
/// migration to ordered ids ends.
///
/// Messages numbered `end` or higher will be looked up only by their ordered id. If such a message is pending under its
/// old, unordered id, a duplicate would look new, and both would run. Waiting out the retention period does not help,
/// because pending messages outlive it.
async fn check_pending_messages(inbox: &AnyInbox, ids: &OrderedIds, end: u64) -> Result<()> {
    let group = inbox.group();
    let Some(store) = inbox.store().pending() else {
        return Ok(());
    };
    let mut last = None;
    loop {
        let mut page = with_store_timeout(inbox, store.list_pending(group, None, last.as_ref(), PAGE_SIZE)).await?;
        for message in page.iter().map(|pending| &pending.message) {
            if let Some(number) = ids.unordered_id_number(message).filter(|number| *number >= end) {
                return Err(startup_error(format!(
                    "the pending message {} of the group {group} has an unordered id, so a copy of it would run too; retry \
                     it, or discard and forget it, or end the switch above its number {number}",
                    message.id
                )));
            }
        }
        last = page.pop();
        if last.is_none() {
            return Ok(());
        }
    }
}

async fn store_order(inbox: &AnyInbox, read: &Rows<IdOrderRow>, order: IdOrder) -> Result<()> {
    let is_written = GroupState::of(inbox).set_id_order(read, order).await?;
    if is_written { Ok(()) } else { Err(conflict_error()) }
}

fn mismatch_error(inbox: &AnyInbox, first: u64, end: u64) -> Error {
    let setting = match (first, end) {
        (0, 0) => ".ordered()".to_owned(),
        _ => format!(".ordered().switched_during({first}..{end})"),
    };
    startup_error(format!(
        "the group {} has records that this consumer would not recognize; its id source must end with `{setting}`, and \
         a custom broker must return it from `Broker::id_source`",
        inbox.group()
    ))
}

fn startup_error(text: String) -> Error {
    Error::new(ErrorKind::InvalidInput, text)
}

fn conflict_error() -> Error {
    Error::new(
        ErrorKind::Conflict,
        "another process has just noted the group's ids; try again",
    )
}
