//! [`PauseWatcher`]: reports the timers' pause, and ends a pause for [doubt](PauseCause::Doubt).

use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::meter;
use inbox_core::for_consumers::state::{GroupState, TimerState};
use inbox_core::operators::PauseCause;
use inbox_core::store::internal::cut_text;
use inbox_core::{ConsumerGroup, MessageId, PendingMessage, PendingState, Result, ScanPage, Scanned};
use tokio::time::Instant;

use super::slots::Slots;
use crate::engine::job::reread::is_from_gap;
use crate::engine::parts::Shard;
use crate::engine::store::with_store_timeout;

const PAGE_SIZE: u32 = 500;

/// A page can include the headers of messages below this size. Each larger message needs a lookup.
const MAX_INLINE_BYTES: u32 = 16 << 10;

/// How long one message may hold the pause before we name it, and the interval between those warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// A gap's pending message can look this much older than the pause, because some stores date a row by the start of its
/// transaction. Older messages are left from an incident that an operator has closed by resuming the timers.
const CREATION_MARGIN: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct PauseWatcher {
    /// The pause that we have logged, and the guards that report it in the metrics until they are dropped.
    reported: Option<(PauseCause, Vec<meter::Outage>)>,
    /// The message that kept the pause from ending at the last check, and when to warn about it. While it is
    /// unresolved, we need no scan.
    unresolved: Option<(MessageId, Instant)>,
}

impl PauseWatcher {
    /// Logs a change of the pause, and updates the metrics. Only the [leader](crate::engine::leader_lease) reports.
    pub(super) fn report(&mut self, group: &ConsumerGroup, state: &TimerState) {
        let cause = state.pause.get().map(|pause| pause.cause);
        if cause == self.reported.as_ref().map(|(cause, _)| *cause) {
            return;
        }
        self.reported = match cause {
            Some(cause @ PauseCause::Operator) => {
                tracing::warn!(
                    code = "timers_paused",
                    %group,
                    help = "Run `inbox timers resume` for this group to continue. Overdue timers then fire, and each \
                            schedule runs or skips its missed runs as configured. After a database restore, first let \
                            the consumers catch up.",
                    "an operator paused this group's timers and schedules; nothing fires until they are resumed"
                );
                Some((cause, vec![meter::timers_paused(group)]))
            }
            Some(cause @ PauseCause::Doubt) => {
                tracing::warn!(
                    code = "timers_in_doubt",
                    %group,
                    help = "Retry or discard the dead letters in doubt; see docs/src/runbooks/replay.md. `inbox timers \
                            resume` ends the pause at once, but timers that those messages had canceled then fire.",
                    "the database may have lost messages that canceled timers; timers and schedules are paused until \
                     each has been rerun or discarded"
                );
                Some((cause, vec![meter::timers_paused(group), meter::timers_in_doubt(group)]))
            }
            None => {
                tracing::info!(%group, "the timers have resumed");
                None
            }
        };
    }

    /// Leaves the reports to the next leader.
    pub(super) fn stop_reporting(&mut self) {
        self.reported = None;
    }

    /// Ends a pause for doubt if each of the gap's messages has been processed or discarded. Returns whether it did.
    pub(super) async fn try_end(&mut self, shard: &Shard, slots: &Slots<'_>, state: &TimerState) -> Result<bool> {
        let Some(pause) = state.pause.get().filter(|pause| pause.cause == PauseCause::Doubt) else {
            self.unresolved = None;
            return Ok(false);
        };
        // More of the gap's messages may be about to become pending.
        if state.is_repairing || shard.gap_check.is_pending() {
            return Ok(false);
        }
        if let Some((id, warn_at)) = &mut self.unresolved {
            if let Some(pending) = slots.if_unresolved(*id, pause.since).await? {
                if *warn_at <= Instant::now() {
                    *warn_at = Instant::now() + WARNING_INTERVAL;
                    warn_unresolved(&pending);
                }
                return Ok(false);
            }
        }
        let found = slots.find_unresolved(pause.since).await?;
        self.unresolved = found.map(|id| (id, Instant::now() + WARNING_INTERVAL));
        let has_ended = self.unresolved.is_none() && GroupState::of(slots.inbox).end_pause(&state.pause).await?;
        if has_ended {
            tracing::info!(
                group = %slots.inbox.group(),
                "each message in doubt has been rerun or discarded, which ends the timers' pause"
            );
        }
        Ok(has_ended)
    }
}

impl Slots<'_> {
    /// Returns a message that a pause for doubt must wait for, if the pause began at `since`.
    async fn find_unresolved(&self, since: SystemTime) -> Result<Option<MessageId>> {
        let mut last: Option<Scanned> = None;
        loop {
            // Scan all states at once, or we could miss a message that changes its state.
            let mut request = ScanPage::new(None, last.as_ref(), PAGE_SIZE);
            // Headers come with the payloads, so we do not ask for them while the messages are older than the pause.
            if last.as_ref().is_some_and(|last| is_recent(&last.pending, since)) {
                request = request.whole_below(MAX_INLINE_BYTES);
            }
            let mut page = with_store_timeout(self.inbox, self.store.scan_pending(self.inbox.group(), request)).await?;
            for Scanned { pending, is_whole, .. } in &page {
                let is_candidate = may_be_unresolved(pending, since) && (!is_whole || is_from_gap(&pending.message));
                if is_candidate && self.if_unresolved(pending.message.id, since).await?.is_some() {
                    return Ok(Some(pending.message.id));
                }
            }
            if page.len() < PAGE_SIZE as usize {
                return Ok(None);
            }
            last = page.pop();
        }
    }

    async fn if_unresolved(&self, id: MessageId, since: SystemTime) -> Result<Option<PendingMessage>> {
        let pending = with_store_timeout(self.inbox, self.store.find_pending(&self.inbox.key(id))).await?;
        Ok(pending.filter(|pending| may_be_unresolved(pending, since) && is_from_gap(&pending.message)))
    }
}

fn may_be_unresolved(pending: &PendingMessage, since: SystemTime) -> bool {
    pending.state != PendingState::Discarded && is_recent(pending, since)
}

fn is_recent(pending: &PendingMessage, since: SystemTime) -> bool {
    since <= pending.created_at + CREATION_MARGIN
}

fn warn_unresolved(pending: &PendingMessage) {
    tracing::warn!(
        code = "timers_wait_for_message",
        group = %pending.group, message_id = &*cut_text(&pending.message.original_id), state = pending.state.as_str(),
        help = "Run `inbox show MESSAGE_ID`, and retry or discard the message; see docs/src/runbooks/replay.md. Logged \
                every ten minutes.",
        "timers and schedules stay paused, because a message that the database may have lost is still unfinished"
    );
}
