//! Warns when the store's clock jumps backward (a clock *step*). Due times are absolute, so after a jump of one hour,
//! every message that was already waiting runs an hour late.
//!
//! We only warn, and leave it to an operator to decide which messages run now. We could not correct the times safely:
//!
//! - A timestamp in the future may be a single bad row rather than a clock jump.
//! - A lease that expires far in the future may belong to a process that uses longer leases.
//! - Stores keep only a message's due time, not its original delay, so we cannot tell which delays are intended.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use humantime::format_rfc3339_seconds;
use inbox_core::for_consumers::meter;
use inbox_core::for_consumers::state::{GroupState, INTERVAL_AFTER_REFUSAL, is_refusal};
use inbox_core::uuid::Uuid;
use inbox_core::{Message, MessageId, Pending, PendingMessage, PendingState, Result, ScanPage, Transactions};
use tokio::time::{Instant, sleep};

use crate::engine::parts::Parts;
use crate::engine::store::{AnyInbox, AnyTx, with_store_timeout};

/// Smaller clock jumps are not reported, because the delay would be over before an operator could act.
const MIN_REPORTED_STEP: Duration = Duration::from_secs(90);

/// The warning about a clock jump covers the messages that were already due when the clock jumped, or due within this
/// margin. The margin includes most messages that were waiting for a retry.
const DUE_MARGIN: Duration = Duration::from_secs(60);

/// After a check, we wait this many times as long as the check took, within the bounds below. That limits the load on
/// the store, because a check may scan all pending messages.
const CHECK_INTERVAL_FACTOR: u32 = 50;
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(90);

/// The minimum interval between warnings about the same clock jump.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

const PAGE_SIZE: u32 = 200;

/// Only messages in these states can be delayed by a clock jump.
const ACTIVE_STATES: [PendingState; 2] = [PendingState::Waiting, PendingState::Running];

/// Watches the clock of a shard, in an endless loop.
pub(crate) async fn watch_loop(parts: Arc<Parts>, shard: usize) {
    let shard = &parts.shards[shard];
    let Some(store) = shard.inbox.store().pending() else {
        return;
    };
    let mut monitor = ClockMonitor {
        inbox: &shard.inbox,
        store,
        last_reading: None,
        reported_until: SystemTime::UNIX_EPOCH,
        delayed: None,
    };
    shard.started().await;
    let mut interval = MIN_CHECK_INTERVAL;
    loop {
        sleep(interval).await;
        if !shard.health.is_available() {
            continue;
        }
        let started_at = Instant::now();
        interval = match monitor.check().await {
            Ok(()) => (started_at.elapsed() * CHECK_INTERVAL_FACTOR).clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL),
            Err(error) if is_refusal(&error) => INTERVAL_AFTER_REFUSAL,
            Err(error) => {
                tracing::debug!(%error, "cannot check the store's clock; trying again later");
                MIN_CHECK_INTERVAL
            }
        };
    }
}

struct ClockMonitor<'p> {
    inbox: &'p AnyInbox,
    store: &'p dyn Pending<Tx = AnyTx>,
    /// The last reading of the store's clock, and our own time at that reading.
    last_reading: Option<(SystemTime, Instant)>,
    /// The time that the store's clock had reached before the last reported jump, plus [`DUE_MARGIN`]. We remember it
    /// so that we do not detect the same jump again.
    reported_until: SystemTime,
    delayed: Option<DelayedMessages>,
}

/// The messages that are delayed by a backward clock jump.
struct DelayedMessages {
    /// The most recently created of the delayed messages. To avoid a full scan on every check, we watch only this
    /// message. We scan again when it is gone, is due, or has a new due time.
    newest: PendingMessage,
    counts: Counts,
    warned_at: Instant,
    _gauge: meter::Outage,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    /// The number of messages [delayed by the clock jump](is_late).
    late: u64,
    /// The number of messages that the jump did not delay, but that `inbox pending retry --due-before` would also run
    /// now. The warning suggests that command, so it mentions this side effect.
    others: u64,
}

impl ClockMonitor<'_> {
    async fn check(&mut self) -> Result<()> {
        let now = GroupState::of(self.inbox).now().await?;
        let read_at = Instant::now();
        if let Some(time_before_step) = self.time_before_step(now).await? {
            let until = time_before_step + DUE_MARGIN;
            let counts = self.find_delayed(now, until).await?;
            self.reported_until = until;
            warn(self.inbox, counts, until);
        }
        self.last_reading = Some((now, read_at));
        self.recheck_delayed(now).await
    }

    /// If the store's clock has jumped backward since the last warning, returns the time that it had reached before the
    /// jump.
    async fn time_before_step(&self, now: SystemTime) -> Result<Option<SystemTime>> {
        let future = now + MIN_REPORTED_STEP;
        if let Some((time, read_at)) = self.last_reading.filter(|(time, _)| future < *time) {
            return Ok(Some(time + read_at.elapsed()));
        }
        // Our own readings show no jump, but the clock may have jumped before this process started. Messages stored
        // before such a jump have creation times that now lie in the future, so look for those.
        if !self.has_active_message_from(future.max(self.reported_until)).await? {
            return Ok(None);
        }
        let mut newest = now;
        self.for_each_active(|pending| newest = newest.max(pending.created_at))
            .await?;
        // Read the clock again. If it jumped forward during the scan, new messages would seem to be from the future
        // when compared with the old reading.
        let now = GroupState::of(self.inbox).now().await?;
        Ok((now + MIN_REPORTED_STEP < newest).then_some(newest))
    }

    async fn has_active_message_from(&self, time: SystemTime) -> Result<bool> {
        // Check all states at once first. Normally no message is dated in the future, so this is the only request.
        if !self.has_message_from(time, None).await? {
            return Ok(false);
        }
        for state in ACTIVE_STATES {
            if self.has_message_from(time, Some(state)).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn has_message_from(&self, time: SystemTime, state: Option<PendingState>) -> Result<bool> {
        let group = self.inbox.group();
        let message = Message::new(MessageId::from_uuid(Uuid::from_u128(1))?, "");
        let mut start = PendingMessage::new(group.clone(), message, PendingState::Waiting);
        start.created_at = time;
        let later = with_store_timeout(self.inbox, self.store.list_pending(group, state, Some(&start), 1)).await?;
        Ok(later.iter().any(|pending| time <= pending.created_at))
    }

    /// Scans for delayed messages and returns their counts. Sets `self.delayed`, or clears it if there are none.
    async fn find_delayed(&mut self, now: SystemTime, until: SystemTime) -> Result<Counts> {
        let mut counts = Counts::default();
        let mut newest: Option<PendingMessage> = None;
        let count = |pending: &PendingMessage| {
            if is_late(pending, now, until) {
                counts.late += 1;
                newest.take_if(|newest| newest.created_at < pending.created_at);
                newest.get_or_insert_with(|| pending.clone());
            } else if is_due_between(pending, now, until) {
                counts.others += 1;
            }
        };
        self.for_each_active(count).await?;
        self.delayed = newest.map(|newest| DelayedMessages {
            newest,
            counts,
            warned_at: Instant::now(),
            _gauge: meter::store_outage(self.inbox.group()),
        });
        Ok(counts)
    }

    /// Repeats the warning until the messages are due.
    async fn recheck_delayed(&mut self, now: SystemTime) -> Result<()> {
        let Some(delayed) = &mut self.delayed else {
            return Ok(());
        };
        let found = with_store_timeout(self.inbox, self.store.find_pending(&delayed.newest.key())).await?;
        let due = found.and_then(|pending| pending.available_at);
        if due != delayed.newest.available_at || due <= Some(now) {
            // The one message that we watch is no longer delayed, but others may be, so scan again. For example, an
            // operator's `inbox pending retry` frees waiting messages, but not those leased by a crashed process.
            self.find_delayed(now, self.reported_until).await?;
        } else if delayed.warned_at.elapsed() >= WARNING_INTERVAL {
            delayed.warned_at = Instant::now();
            warn(self.inbox, delayed.counts, self.reported_until);
        }
        Ok(())
    }

    async fn for_each_active(&self, mut callback: impl FnMut(&PendingMessage)) -> Result<()> {
        for state in ACTIVE_STATES {
            self.for_each_in_state(state, &mut callback).await?;
        }
        Ok(())
    }

    async fn for_each_in_state(&self, state: PendingState, callback: &mut impl FnMut(&PendingMessage)) -> Result<()> {
        let mut last = None;
        loop {
            let request = ScanPage::new(Some(state), last.as_ref(), PAGE_SIZE);
            let mut page = with_store_timeout(self.inbox, self.store.scan_pending(self.inbox.group(), request)).await?;
            for scanned in &page {
                callback(&scanned.pending);
            }
            if page.len() < PAGE_SIZE as usize {
                return Ok(());
            }
            last = page.pop();
        }
    }
}

/// Returns whether a backward clock jump is delaying this message. That requires two things: its creation time is in
/// the future, so it was stored before the jump, and its due time or lease expiry still follows the old clock.
fn is_late(pending: &PendingMessage, now: SystemTime, until: SystemTime) -> bool {
    let is_delayed = match pending.state {
        // A lease that is renewed after the jump follows the new clock, so it expires before the message's (future)
        // creation time. A later expiry means that the lease still follows the old clock.
        PendingState::Running => pending.available_at > Some(pending.created_at),
        _ => is_due_between(pending, now + DUE_MARGIN, until),
    };
    now + DUE_MARGIN < pending.created_at && is_delayed
}

fn is_due_between(pending: &PendingMessage, from: SystemTime, until: SystemTime) -> bool {
    pending.state == PendingState::Waiting && pending.available_at.is_some_and(|due| from < due && due < until)
}

fn warn(inbox: &AnyInbox, Counts { late, others }: Counts, until: SystemTime) {
    let due_before = format_rfc3339_seconds(until);
    tracing::warn!(
        code = "database_clock_went_back",
        group = %inbox.group(), messages = late, others, %due_before,
        help = format!(
            "To release the waiting messages, run `inbox pending retry --due-before {due_before}` with this `--group`. \
             That also runs {others} other messages now, which may be delayed on purpose, so try `--dry-run` first. A \
             crashed instance's messages and their ordering keys stay delayed."
        ),
        "the database clock moved backward, or messages have future timestamps; earlier messages and timers are \
         delayed by the difference"
    );
}
