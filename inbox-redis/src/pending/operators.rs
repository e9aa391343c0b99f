//! Reads and changes many pending messages, for operators. Each function works on one store, or on all shards.

use std::time::Duration;

use inbox_core::{
    ConsumerGroup, MessageId, PendingChange, PendingMessage, PendingState, Result, Revision, ScanPage, Scanned,
    to_ticks,
};

use crate::message::{self, Fields};
use crate::record::MICROSECOND;
use crate::script;
use crate::store::RedisInbox;

/// The most messages for one script, because the server does nothing else while it runs.
const STEP: usize = 250;

pub(crate) async fn list_pending(
    shards: &[RedisInbox],
    group: &ConsumerGroup,
    state: Option<PendingState>,
    after: Option<&PendingMessage>,
    limit: u32,
) -> Result<Vec<PendingMessage>> {
    let after = after.cloned().map(|pending| Scanned {
        pending,
        is_whole: false,
        position: 0,
    });
    let page = scan_pending(shards, group, ScanPage::new(state, after.as_ref(), limit)).await?;
    Ok(page.into_iter().map(|scanned| scanned.pending).collect())
}

pub(crate) async fn scan_pending(
    shards: &[RedisInbox],
    group: &ConsumerGroup,
    page: ScanPage<'_>,
) -> Result<Vec<Scanned>> {
    let mut merged = Vec::new();
    for store in shards {
        merged.extend(scan_shard(store, group, page).await?);
        merged.sort_by_key(position);
        merged.truncate(page.limit as usize);
    }
    Ok(merged)
}

async fn scan_shard(store: &RedisInbox, group: &ConsumerGroup, page: ScanPage<'_>) -> Result<Vec<Scanned>> {
    store.schema.require_no_old_letters(&store.shared, group).await?;
    let set = page
        .state
        .map_or("created".into(), |state| format!("created-{}", state.as_str()));
    let (start, limit) = (page.after.map(position), page.limit as usize);
    // A time is unique only within a shard, so the time of the last message is read again.
    let mut after = start.map_or(0, |(time, _)| time - 1);
    let mut found = Vec::new();
    while found.len() < limit {
        let arguments = (&set, after, STEP.min(limit - found.len()), page.whole_below);
        let scan = store.shared.script(&script::SCAN, group).arg(arguments);
        let step: Vec<Fields> = store.shared.call(&scan, "read pending messages").await?;
        if step.is_empty() {
            break;
        }
        for (pending, fields) in message::read_all(group, &step)?.into_iter().zip(&step) {
            let scanned = Scanned {
                pending,
                is_whole: fields.contains_key("payload"),
                position: 0,
            };
            (after, _) = position(&scanned);
            if Some(position(&scanned)) > start {
                found.push(scanned);
            }
        }
    }
    Ok(found)
}

fn position(Scanned { pending, .. }: &Scanned) -> (i64, MessageId) {
    (to_ticks(pending.created_at, MICROSECOND), pending.message.id)
}

pub(crate) async fn change_batch(
    shards: &[RedisInbox],
    group: &ConsumerGroup,
    change: PendingChange,
    messages: &[Revision],
) -> Result<Vec<bool>> {
    let arguments = |seen: &Revision| {
        let token = seen.token.map(|token| token.to_string());
        (seen.id.to_string(), seen.state.as_str(), token.unwrap_or_default())
    };
    let mut answers = vec![false; messages.len()];
    for (step, answers) in messages.chunks(STEP).zip(answers.chunks_mut(STEP)) {
        let ids: Vec<MessageId> = step.iter().map(|seen| seen.id).collect();
        for store in shards {
            let call = store
                .shared
                .script(&script::CHANGE, group)
                .arg(change.result().as_str());
            let call = call.args(step.iter().map(arguments));
            let changed: Vec<bool> = store.change_all_durably(group, &ids, &call).await?;
            for (answer, is_changed) in answers.iter_mut().zip(changed) {
                *answer |= is_changed;
            }
        }
    }
    Ok(answers)
}

pub(crate) async fn repair(shards: &[RedisInbox], repaired: &PendingMessage) -> Result<bool> {
    let (key, message) = (repaired.key(), &repaired.message);
    for store in shards {
        store.check_size(&[(repaired, Duration::ZERO)]).await?;
        let call = store
            .shared
            .script_for(&script::REPAIR, &key)
            .arg((repaired.state.as_str(), message.token))
            .arg((message.headers.to_json(), &message.payload[..]));
        if store.change_durably(&key, &call).await? {
            return Ok(true);
        }
    }
    Ok(false)
}
