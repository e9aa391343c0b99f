//! Gathers the [requests](inbox_core::Inbox::request_run) for a job into one run.
//!
//! Each request has a slot of its own, which is due at once. In a shared one, requests would wait for each other, and a take would
//! pass over it for as long as they keep it locked. A round deletes them, and sets the timer in the job's slot, unless a run is
//! waiting. It looks for that run after the requests have committed, so the run starts after them.

use std::collections::BTreeMap;
use std::time::SystemTime;

use inbox_core::for_consumers::timers::{Content, Slot};
use inbox_core::for_consumers::{self};
use inbox_core::operators::TimerRequest;
use inbox_core::{Key, NewMessage, PendingMessage, PendingState, Result};

use super::slots::Slots;
use crate::engine::store::{AnyTx, begin_own, with_store_timeout};

pub(crate) struct Request {
    pub(super) seen: PendingMessage,
    message: NewMessage,
    due: SystemTime,
}

/// A new timer for a job.
struct Setting {
    key: Key,
    /// The slot as it was read. If it has changed since, nothing must happen.
    seen: Option<PendingMessage>,
    slot: Slot,
}

impl Request {
    /// Returns `None` for any other slot.
    pub(crate) fn of(row: &PendingMessage) -> Option<Self> {
        let Content::Timer { message, at } = Slot::read(row).ok()?.content else {
            return None;
        };
        let is_request = Slot::of_request(&Slot::owner(&row.group)?, message.message.id).ok()? == row.key();
        is_request.then(|| Self {
            due: at.unwrap_or(row.created_at + message.delay),
            seen: row.clone(),
            message: *message,
        })
    }

    fn name(&self) -> &str {
        &self.seen.message.original_id
    }
}

impl Slots<'_> {
    /// Gathers requests in one transaction. It does nothing if one of the slots has changed meanwhile.
    pub(crate) async fn gather(&self, requests: &[Request]) -> Result<()> {
        let mut earliest: BTreeMap<&str, &Request> = BTreeMap::new();
        for request in requests {
            let first = earliest.entry(request.name()).or_insert(request);
            if request.due < first.due {
                *first = request;
            }
        }
        let mut settings = Vec::new();
        for request in earliest.into_values() {
            settings.extend(self.setting_for(request).await?);
        }
        let mut tx = begin_own(self.inbox).await?;
        let written = self.write_gathered(&mut tx, requests, settings).await;
        if !matches!(written, Ok(true)) {
            let _ = for_consumers::roll_back(self.inbox, tx).await;
            return written.map(drop);
        }
        for_consumers::commit(self.inbox, tx).await
    }

    /// Returns `None` if a run that has not started serves the request.
    async fn setting_for(&self, request: &Request) -> Result<Option<Setting>> {
        let key = Slot::of_job(self.inbox.group(), request.name())?;
        let seen = with_store_timeout(self.inbox, self.store.find_pending(&key)).await?;
        let present = seen.as_ref().map(Slot::read).transpose()?;
        let is_served = match present.map(|slot| (slot.content, slot.request)) {
            Some((Content::Timer { .. }, Some(TimerRequest::Cancel)) | (Content::Schedule(_), _)) | None => false,
            Some((Content::Timer { .. }, Some(_))) => true,
            Some((Content::Timer { at, .. }, None)) => at.is_some_and(|at| at <= request.due),
            Some((Content::Fired { id, .. }, _)) => self.state_of(id).await? == Some(PendingState::Waiting),
        };
        let timer = Content::Timer {
            message: Box::new(request.message.clone()),
            at: Some(request.due),
        };
        let slot = Slot::new(request.name().into(), timer);
        Ok((!is_served).then_some(Setting { key, seen, slot }))
    }

    /// Returns `false` if a slot has changed.
    async fn write_gathered(&self, tx: &mut AnyTx, requests: &[Request], settings: Vec<Setting>) -> Result<bool> {
        for Request { seen, .. } in requests {
            let previous = self.replace(tx, &seen.key(), None).await?;
            if !has_same_content(previous.as_ref(), Some(seen)) {
                return Ok(false);
            }
        }
        for Setting { key, seen, slot } in settings {
            let due = slot.content.due();
            let previous = self.replace(tx, &key, Some((slot, due))).await?;
            if !has_same_content(previous.as_ref(), seen.as_ref()) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// The headers have the kind of a slot, and the id of its message.
fn has_same_content(row: Option<&PendingMessage>, other: Option<&PendingMessage>) -> bool {
    row.map(|row| &row.message.headers) == other.map(|row| &row.message.headers)
}
