//! [`drained`]: waits until a relay has published all that it can.

use std::collections::HashMap;
use std::time::Duration;

use inbox_core::{Pending, PendingCounts, PendingState, Result, ScanPage, Scanned, Transactions};
use tokio::time::{Instant, sleep};

use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

const PAGE_SIZE: u32 = 500;

/// See [`Outbox::drained`](super::Outbox::drained).
pub(crate) async fn drained(inbox: &AnyInbox) -> Result<PendingCounts> {
    // Nothing can be sent through a store without pending messages.
    let Some(store) = inbox.store().pending() else {
        return Ok(PendingCounts::default());
    };
    loop {
        let started = Instant::now();
        match final_counts(inbox, store).await {
            Ok(Some(counts)) => return Ok(counts),
            Err(error) if !error.is_retryable() => return Err(error),
            // Counting a large backlog is slow, so scale the poll interval with the query's duration to avoid slowing
            // down the relay.
            _ => sleep((10 * started.elapsed()).clamp(Duration::from_millis(20), Duration::from_secs(5))).await,
        }
    }
}

/// Returns `None` while a relay can still publish a message.
async fn final_counts(inbox: &AnyInbox, store: &dyn Pending<Tx = AnyTx>) -> Result<Option<PendingCounts>> {
    let count = || with_store_timeout(inbox, store.count_pending(inbox.group()));
    let counts = count().await?;
    if counts.waiting + counts.running == 0 {
        Ok(Some(counts))
    } else if counts.dead > 0 && counts.running == 0 && are_all_behind_dead_letters(inbox, store).await? {
        // The scan misses a message that a relay has dequeued in the meantime.
        let again = count().await?;
        Ok((again.running == 0 && again.waiting == counts.waiting).then_some(again))
    } else {
        Ok(None)
    }
}

async fn are_all_behind_dead_letters(inbox: &AnyInbox, store: &dyn Pending<Tx = AnyTx>) -> Result<bool> {
    let mut first_dead_letters = HashMap::new();
    for state in [PendingState::Dead, PendingState::Waiting] {
        let mut last = None;
        loop {
            let page = ScanPage::new(Some(state), last.as_ref(), PAGE_SIZE);
            let page = with_store_timeout(inbox, store.scan_pending(inbox.group(), page)).await?;
            last = page.get(PAGE_SIZE as usize - 1).cloned();
            for Scanned { pending, position, .. } in page {
                let position = (position, pending.created_at);
                match (state, pending.ordering_key) {
                    (PendingState::Dead, Some(key)) if pending.blocks_key => {
                        first_dead_letters.entry(key).or_insert(position);
                    }
                    (PendingState::Dead, _) => {}
                    (_, Some(key)) if first_dead_letters.get(&key).is_some_and(|dead| *dead <= position) => {}
                    _ => return Ok(false),
                }
            }
            if last.is_none() {
                break;
            }
        }
    }
    Ok(true)
}
