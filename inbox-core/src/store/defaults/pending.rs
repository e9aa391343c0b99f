//! Default implementations of the optional [`Pending`] methods, built on the required methods.

use std::cmp::Reverse;
use std::collections::HashMap;

use crate::error::{Error, ErrorKind, Result};
use crate::message::ConsumerGroup;
use crate::store::types::{KeyQueue, PendingState, ScanPage, Scanned};
use crate::store::{Pending, stored_ordering_key};

const PAGE_SIZE: u32 = 1_000;

pub(crate) async fn scan_pending(
    store: &(impl Pending + ?Sized),
    group: &ConsumerGroup,
    page: ScanPage<'_>,
) -> Result<Vec<Scanned>> {
    let mut scanned: Vec<Scanned> = Vec::new();
    // `list_pending` may return a short page before the end, so keep reading until our page is full or it returns
    // nothing.
    while scanned.len() < page.limit as usize {
        let after = scanned.last().or(page.after).map(|last| &last.pending);
        let listed = store.list_pending(group, page.state, after, page.limit).await?;
        if listed.is_empty() {
            break;
        }
        scanned.extend(listed.into_iter().map(|pending| Scanned {
            pending,
            is_whole: false,
            position: 0,
        }));
    }
    scanned.truncate(page.limit as usize);
    Ok(scanned)
}

pub(crate) async fn queues(
    store: &(impl Pending + ?Sized),
    group: &ConsumerGroup,
    only: Option<&str>,
    limit: u32,
) -> Result<Vec<KeyQueue>> {
    let only = only.map(stored_ordering_key);
    let is_requested = |key: &String| only.as_ref().is_none_or(|only| *only == stored_ordering_key(key));
    // Maps each ordering key to `(first, length)`: the first message in the key's queue, and the number of queued
    // messages. `first` is a `(position, created_at, id)` tuple, so that the minimum is the head of the queue.
    let mut keys = HashMap::new();
    for state in [PendingState::Running, PendingState::Waiting, PendingState::Dead] {
        let mut last = None;
        loop {
            let page = store
                .scan_pending(group, ScanPage::new(Some(state), last.as_ref(), PAGE_SIZE))
                .await?;
            last = page.get(PAGE_SIZE as usize - 1).cloned();
            for Scanned { pending, position, .. } in page {
                let is_queued = state != PendingState::Dead || pending.blocks_key;
                let Some(key) = pending.ordering_key.filter(|key| is_queued && is_requested(key)) else {
                    continue;
                };
                let this = (position, pending.created_at, pending.message.id);
                let (first, length) = keys.entry(key).or_insert((this, 0));
                *first = this.min(*first);
                *length += 1;
            }
            if last.is_none() {
                break;
            }
        }
    }
    let queues = keys
        .into_values()
        .map(|((.., first), length)| KeyQueue { first, length });
    let mut queues: Vec<KeyQueue> = queues.filter(|queue| queue.length > 1).collect();
    queues.sort_by_key(|queue| (Reverse(queue.length), queue.first));
    queues.truncate(limit as usize);
    Ok(queues)
}

pub(crate) fn unsupported(what: &str) -> Error {
    Error::new(
        ErrorKind::Unsupported,
        format!("this store cannot {what}; you can retry the message as it is"),
    )
}
