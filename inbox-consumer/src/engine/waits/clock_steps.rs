//! Warns when the store's clock has gone back, because all that was stored before then waits that much longer.
//!
//! Leases have a known length, so they are shortened. But stores keep only when a waiting message is due, and not its delay. So it
//! is for an operator to decide which of these run now.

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

/// After a smaller step, the wait ends before an operator could end it.
const NOTABLE_STEP: Duration = Duration::from_secs(90);

/// The warning also covers what would have been due this soon after the step, such as most retries.
const SOON: Duration = Duration::from_secs(60);

/// A look may pass over all pending messages, so the pause after it is so many times as long, within these limits.
const PAUSE_PER_LOOK: u32 = 50;
const SHORTEST_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(90);

/// The shortest time between two warnings of one step.
const REPETITION: Duration = Duration::from_secs(60);

const PAGE: u32 = 200;

/// Watches the clock of a shard, in an endless loop.
pub(crate) async fn keep_watching(parts: Arc<Parts>, shard: usize) {
    let shard = &parts.shards[shard];
    let Some(store) = shard.inbox.store().pending() else {
        return;
    };
    let mut watch = Watch {
        inbox: &shard.inbox,
        store,
        lease: parts.options.lease,
        last_reading: None,
        reported_until: SystemTime::UNIX_EPOCH,
        wait: None,
    };
    shard.started().await;
    let mut pause = SHORTEST_PAUSE;
    loop {
        sleep(pause).await;
        if !shard.health.is_available() {
            continue;
        }
        let began = Instant::now();
        pause = match watch.look().await {
            Ok(()) => (began.elapsed() * PAUSE_PER_LOOK).clamp(SHORTEST_PAUSE, LONGEST_PAUSE),
            Err(error) if is_refusal(&error) => INTERVAL_AFTER_REFUSAL,
            Err(error) => {
                tracing::debug!(%error, "cannot check the store's clock; trying again later");
                SHORTEST_PAUSE
            }
        };
    }
}

struct Watch<'p> {
    inbox: &'p AnyInbox,
    store: &'p dyn Pending<Tx = AnyTx>,
    lease: Duration,
    /// What the store's clock has shown, and when.
    last_reading: Option<(SystemTime, Instant)>,
    /// The last warning has covered the messages that are due before this time.
    reported_until: SystemTime,
    wait: Option<Wait>,
}

/// The messages that wait because of a step.
struct Wait {
    /// Only this one is read again, so that they are scanned only once.
    newest: PendingMessage,
    messages: u64,
    warned_at: Instant,
    _gauge: meter::Outage,
}

impl Watch<'_> {
    async fn look(&mut self) -> Result<()> {
        let now = GroupState::of(self.inbox).now().await?;
        let read_at = Instant::now();
        if let Some(former_time) = self.time_before_step(now).await? {
            self.shorten_leases(now).await?;
            self.report(now, former_time + SOON).await?;
        }
        self.last_reading = Some((now, read_at));
        self.follow_wait(now).await
    }

    /// Returns how far the clock had got, if it has gone back since the last warning.
    async fn time_before_step(&self, now: SystemTime) -> Result<Option<SystemTime>> {
        let future = now + NOTABLE_STEP;
        if let Some((time, read_at)) = self.last_reading.filter(|(time, _)| future < *time) {
            return Ok(Some(time + read_at.elapsed()));
        }
        // Only messages show a step from before this process began.
        if !self.has_message_from(future.max(self.reported_until)).await? {
            return Ok(None);
        }
        let mut newest = now;
        self.visit(None, |pending| newest = newest.max(pending.created_at))
            .await?;
        // The clock may also have jumped forward since it was read.
        let now = GroupState::of(self.inbox).now().await?;
        Ok((now + NOTABLE_STEP < newest).then_some(newest))
    }

    async fn has_message_from(&self, time: SystemTime) -> Result<bool> {
        let group = self.inbox.group();
        let message = Message::new(MessageId::from_uuid(Uuid::from_u128(1))?, "");
        let mut start = PendingMessage::new(group.clone(), message, PendingState::Waiting);
        start.created_at = time;
        let later = with_store_timeout(self.inbox, self.store.list_pending(group, None, Some(&start), 1)).await?;
        Ok(later.iter().any(|pending| time <= pending.created_at))
    }

    /// Renews the leases that end too late, as their holders do unless they have crashed.
    async fn shorten_leases(&self, now: SystemTime) -> Result<()> {
        let mut leases = Vec::new();
        let collect = |pending: &PendingMessage| {
            if pending.available_at > Some(now + self.lease + SOON) {
                leases.push(pending.message.lease());
            }
        };
        self.visit(Some(PendingState::Running), collect).await?;
        // Stores lock the messages in this order.
        leases.sort_unstable_by_key(|lease| lease.id);
        for page in leases.chunks(PAGE as usize) {
            let renewal = self.store.renew_batch(self.inbox.group(), page, self.lease);
            with_store_timeout(self.inbox, renewal).await?;
        }
        Ok(())
    }

    async fn report(&mut self, now: SystemTime, until: SystemTime) -> Result<()> {
        let mut messages = 0;
        let mut newest: Option<PendingMessage> = None;
        let count = |pending: &PendingMessage| {
            if pending.available_at.is_some_and(|due| now + SOON < due && due < until) {
                messages += 1;
                newest.take_if(|newest| newest.created_at < pending.created_at);
                newest.get_or_insert_with(|| pending.clone());
            }
        };
        self.visit(Some(PendingState::Waiting), count).await?;
        self.reported_until = until;
        self.wait = newest.map(|newest| Wait {
            newest,
            messages,
            warned_at: Instant::now(),
            _gauge: meter::store_outage(self.inbox.group()),
        });
        warn(self.inbox, messages, until);
        Ok(())
    }

    /// Repeats the warning until the messages are due.
    async fn follow_wait(&mut self, now: SystemTime) -> Result<()> {
        let Some(wait) = &mut self.wait else { return Ok(()) };
        let found = with_store_timeout(self.inbox, self.store.find_pending(&wait.newest.key())).await?;
        let due = found.and_then(|pending| pending.available_at);
        if due != wait.newest.available_at || due <= Some(now) {
            self.wait = None;
        } else if wait.warned_at.elapsed() >= REPETITION {
            wait.warned_at = Instant::now();
            warn(self.inbox, wait.messages, self.reported_until);
        }
        Ok(())
    }

    async fn visit(&self, state: Option<PendingState>, mut visit: impl FnMut(&PendingMessage)) -> Result<()> {
        let mut last = None;
        loop {
            let request = ScanPage::new(state, last.as_ref(), PAGE);
            let mut page = with_store_timeout(self.inbox, self.store.scan_pending(self.inbox.group(), request)).await?;
            for scanned in &page {
                visit(&scanned.pending);
            }
            if page.len() < PAGE as usize {
                return Ok(());
            }
            last = page.pop();
        }
    }
}

fn warn(inbox: &AnyInbox, messages: u64, until: SystemTime) {
    let due_before = format_rfc3339_seconds(until);
    tracing::warn!(
        group = %inbox.group(), messages, %due_before,
        "the store's clock has gone back, so earlier messages and timers wait that much longer; to free the messages, run \
         `inbox pending retry --due-before {due_before}` with this `--group`"
    );
}
