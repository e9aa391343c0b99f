//! [`Timeline`]: lets time pass on any store, by making the next delayed message due.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, SystemTime};

use inbox_core::{Inbox, Key, PendingState, Result, ScanPage, Scanned, Transactions};

use super::{LIMIT, invalid};

const PAGE: u32 = 1_000;

const TOGETHER: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Timeline {
    /// The time that was skipped.
    now: Duration,
    skips: usize,
    /// When each waiting message is due on this timeline. Its token changes with each run.
    due: HashMap<(Key, i64), Duration>,
}

impl Timeline {
    pub(super) const fn now(&self) -> Duration {
        self.now
    }

    /// Skips to the next message that waits only for its time. Returns `false` if there is none. No consumer may be running.
    pub(super) async fn skip<S: Transactions>(&mut self, inboxes: &[&Inbox<S>]) -> Result<bool> {
        let mut heads = Vec::new();
        for &inbox in inboxes {
            let mut queued = scan(inbox, PendingState::Waiting).await?;
            queued.extend(
                scan(inbox, PendingState::Dead)
                    .await?
                    .into_iter()
                    .filter(|dead| dead.pending.blocks_key),
            );
            queued.sort_by_key(|queued| (queued.position, queued.pending.created_at));
            let mut keys = HashSet::new();
            for Scanned { pending, .. } in queued {
                let is_first = pending.ordering_key.clone().is_none_or(|key| keys.insert(key));
                let Some(available_at) = pending.available_at else {
                    continue;
                };
                let left = available_at.duration_since(SystemTime::now()).unwrap_or_default();
                let due = *self
                    .due
                    .entry((pending.key(), pending.message.token))
                    .or_insert(self.now + left);
                heads.extend(is_first.then(|| (due, pending.key())));
            }
        }
        let Some(next) = heads.iter().map(|(due, _)| *due).min() else {
            return Ok(false);
        };
        (self.now, self.skips) = (self.now.max(next), self.skips + 1);
        if self.skips > LIMIT {
            return Err(invalid(
                "the work does not end after 1,000 delays; a handler keeps postponing or enqueuing messages",
            ));
        }
        // Messages that were enqueued together are due together.
        for (_, key) in heads.iter().filter(|(due, _)| *due < self.now + TOGETHER) {
            if let Some(store) = inboxes[0].store().pending() {
                store.retry(key).await?;
            }
        }
        Ok(true)
    }
}

/// Returns the group's messages in one state, without their content.
pub(super) async fn scan<S: Transactions>(inbox: &Inbox<S>, state: PendingState) -> Result<Vec<Scanned>> {
    let mut all = Vec::new();
    let Some(store) = inbox.store().pending() else {
        return Ok(all);
    };
    loop {
        let page = store
            .scan_pending(inbox.group(), ScanPage::new(Some(state), all.last(), PAGE))
            .await?;
        let is_last = page.len() < PAGE as usize;
        all.extend(page);
        if is_last {
            return Ok(all);
        }
    }
}
