//! Lists the named lanes (`Pending::lanes`), by skipping from each lane's due index to the next.

use inbox_core::PendingState::Waiting;
use inbox_core::{ConsumerGroup, Result};

use crate::format::{self, Keys, Part, Queue};
use crate::hints::{Inspection, queued_in};
use crate::tx::{UnitOfWork, for_each_chunked};
use crate::{Entry, KeyValue, KeyValueInbox};

/// Entries per scan. One page covers many small lanes.
const PAGE: usize = 64;

impl<K: KeyValue> KeyValueInbox<K> {
    pub(crate) async fn list_lanes(
        &self,
        group: &ConsumerGroup,
        before: Option<&str>,
        limit: usize,
    ) -> Result<Vec<String>> {
        let (keys, mut lanes) = (Keys(group), Vec::new());
        let mut rest = keys.named_lanes();
        match before {
            Some("") => return Ok(lanes),
            Some(before) => rest.start = keys.due(before).end,
            None => {}
        }
        let mut has_more = true;
        while has_more && lanes.len() < limit {
            let (page, mut stale) = (self.pages(rest.clone(), PAGE).first().await?, Vec::new());
            has_more = page.len() == PAGE;
            for entry in page {
                if entry.0 < rest.start || lanes.len() == limit {
                    continue;
                }
                let lane = keys.lane_in(&entry.0)?;
                if self.proves_waiting(keys, &lane, &entry).await? {
                    rest.start = keys.due(&lane).end;
                    lanes.push(lane);
                } else {
                    rest.start = format::after(&entry.0);
                    stale.push(entry);
                }
            }
            // No consumer dequeues from a lane that we do not list, so its hints would otherwise stay forever.
            for_each_chunked!(self, group, stale, |work, hint| work.sweep(hint).await?)?;
        }
        Ok(lanes)
    }

    /// Returns whether an entry of a lane's due index stands for a waiting message. A hint can outlast its message.
    async fn proves_waiting(&self, keys: Keys<'_>, lane: &str, (_, value): &Entry) -> Result<bool> {
        let Ok(queue) = Queue::try_from(&value[..]) else {
            return Ok(true);
        };
        let first = self.pages(keys.queue(&queue), 1).first().await?;
        let Some((id, _)) = first.first().map(queued_in).transpose()?.filter(|(_, own)| own == lane) else {
            return Ok(false);
        };
        let first = self.peek_pending(keys, id, Part::Row).await?;
        Ok(first.is_some_and(|first| first.state == Waiting))
    }
}

impl<K: KeyValue> UnitOfWork<'_, K> {
    /// Deletes a hint of a named lane if no dequeue needs it.
    async fn sweep(&mut self, (key, value): &Entry) -> Result<()> {
        let queue = Queue::try_from(&value[..]).map_err(|_| format::corrupt())?;
        let lane = self.keys.lane_in(key)?;
        if matches!(self.inspect_queue(queue, Some(&lane), 1).await?, Inspection::Nothing) {
            self.delete_hint(key);
        }
        Ok(())
    }
}
