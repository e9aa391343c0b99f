//! Wakes consumers with `NOTIFY` once a transaction in which this process enqueued messages has ended.
//!
//! A background task watches these transactions. It works in rounds, with a delay after each, and has two ways to tell
//! that a transaction has ended:
//!
//! - Each transaction holds an advisory lock. If a round has just one new transaction, the task briefly waits for that
//!   lock, so that the notification immediately follows the commit. A round without a new transaction waits for the
//!   oldest [recent](RECENT) one.
//! - For all other transactions, the task polls the server.
//!
//! A `NOTIFY` makes every instance dequeue, which is wasteful for a single message. If a consumer in this process is
//! listening, the task therefore [offers](Offer) such a message to that consumer first.

use std::collections::{HashMap, HashSet};
use std::fmt::Write;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use inbox_core::store::internal::Offer;
use inbox_core::{Error, ErrorKind, MessageId, Result};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::offers::{Messages, Recipient};
use super::{CHANNEL, Topic, Wakeups, with_timeout};
use crate::connection::{AnyPool, single_row};
use crate::driver::{Query, SpareConnection};

/// A select-list expression that takes an advisory lock until the transaction ends, so that the notifying task can wait
/// for the commit. It never blocks. The lock key is the transaction id XOR [`LOCK_MASK`].
pub(crate) const HOLD_LOCK: &str = "pg_try_advisory_xact_lock(txid_current_if_assigned() # 7597117852314763264)::text";

/// "inbox" in ASCII, in the high bytes. This keeps our advisory lock keys from colliding with the application's.
const LOCK_MASK: i64 = 7_597_117_852_314_763_264;

/// A transaction id that is never in use, and so always counts as ended.
const ENDED: i64 = 0;

/// Notifications aren't durable, so there is no point in waiting for the WAL flush.
const BEGIN: &str = "BEGIN; SET LOCAL synchronous_commit = off";

/// How long the task waits for a single transaction to end. This also limits how long that wait can delay other
/// notifications.
const LOCK_TIMEOUT: Duration = Duration::from_millis(20);

/// For this long after its last enqueue, an open transaction is *recent*: the task keeps waiting for its lock.
const RECENT: Duration = Duration::from_millis(100);

/// How long a consumer has to start an offered message before we notify all instances.
const OFFER_TIMEOUT: Duration = Duration::from_millis(20);

/// The default delay between notification rounds. It doubles with each consecutive failure.
const ROUND_DELAY: Duration = Duration::from_millis(40);

/// The delay after a round with a single enqueue. It is shorter because the producer may be waiting for that message to
/// be processed before it enqueues the next.
const SHORT_DELAY: Duration = Duration::from_millis(20);

/// The delay after the first notification round of a burst. A burst begins after a quiet period of at least twice
/// [`ROUND_DELAY`].
const FIRST_DELAY: Duration = Duration::from_millis(10);

/// The maximum interval between checks of whether an open transaction has ended, or whether the task can exit.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the task watches an open transaction, and how long it keeps an unused connection.
const LIFETIME: Duration = Duration::from_mins(2);

/// The maximum number of enqueues buffered for the next round. Any beyond that get no notification.
const CAPACITY: usize = 16_384;

/// A transaction that has enqueued messages, and the `NOTIFY` payload (`topic`) to send when it ends.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Enqueuer {
    transaction: i64,
    topic: Topic,
}

/// A transaction that still needs a notification.
struct Watched {
    /// When the task last received an enqueue of this transaction.
    since: Instant,
    messages: Messages,
}

/// An offer whose response the task has not checked yet.
struct OpenOffer {
    topic: Topic,
    deadline: Instant,
    accepted: oneshot::Receiver<()>,
}

/// How to announce the messages of transactions that have ended.
#[derive(Default)]
struct Plan {
    /// The `NOTIFY` statements, each ending in a semicolon.
    notify: String,
    offers: Vec<(Topic, MessageId, Arc<Recipient>)>,
}

/// Starts the notifying task on demand, and sends it the transactions to watch.
#[derive(Default)]
pub(crate) struct Announcer(Mutex<Option<Sender<(Enqueuer, Messages)>>>);

impl Announcer {
    pub(super) fn watch(wakeups: &Arc<Wakeups>, transaction: i64, topic: Topic, messages: Messages) {
        let mut slot = wakeups.announcer.0.lock();
        // The channel can be closed if the runtime that ran the task has shut down.
        if slot.as_ref().is_none_or(Sender::is_closed) {
            let Ok(runtime) = Handle::try_current() else { return };
            let (sender, receiver) = mpsc::channel(CAPACITY);
            let task = Task {
                pool: Arc::clone(&wakeups.spares.pool),
                wakeups: Arc::clone(wakeups),
                receiver,
                open: HashMap::new(),
                offers: Vec::new(),
                conn: None,
                can_wait: true,
            };
            runtime.spawn(task.run());
            *slot = Some(sender);
        }
        if let Some(sender) = &*slot {
            let _ = sender.try_send((Enqueuer { transaction, topic }, messages));
        }
    }
}

struct Task {
    pool: Arc<dyn AnyPool>,
    /// The notification state that all stores on a pool share. Holding it here lets it outlive short-lived stores, such
    /// as one per request, so that they reuse this task and its connection.
    wakeups: Arc<Wakeups>,
    receiver: Receiver<(Enqueuer, Messages)>,
    open: HashMap<Enqueuer, Watched>,
    offers: Vec<OpenOffer>,
    conn: Option<SpareConnection>,
    /// Whether we can wait for a transaction's advisory lock instead of polling. The wait uses a `DO` block, so this
    /// becomes false if the role may not use `plpgsql`.
    can_wait: bool,
}

impl Task {
    async fn run(mut self) {
        let mut delay = ROUND_DELAY;
        let mut last_round = Instant::now();
        loop {
            let newest = self.open.values().map(|watched| watched.since).max();
            let recv_timeout = match self.oldest_recent() {
                Some(_) => Duration::ZERO,
                None => newest.map_or(MAX_POLL_INTERVAL, |since| MAX_POLL_INTERVAL.min(since.elapsed() / 4)),
            };
            let first = timeout(recv_timeout, self.receiver.recv()).await.ok().flatten();
            self.open.retain(|_, watched| watched.since.elapsed() < LIFETIME);
            let new = self.receive(first);
            if !self.open.is_empty() {
                let (started_at, idle_time) = (Instant::now(), last_round.elapsed());
                let result = self.round(&new).await;
                last_round = Instant::now();
                let declined = self.wait_for_offers().await;
                let result = match result {
                    Ok(()) => self.announce_declined(declined).await,
                    failure => failure,
                };
                delay = match result {
                    // Waiting for a lock counts toward the delay, so that we do not sleep through the commit.
                    Ok(()) if new.len() <= 1 && self.oldest_recent().is_some() => {
                        let remaining = SHORT_DELAY.saturating_sub(last_round - started_at);
                        remaining.min(delay_after(new.len(), idle_time))
                    }
                    Ok(()) => delay_after(new.len(), idle_time),
                    Err(error) => {
                        log(&error);
                        (2 * delay.max(ROUND_DELAY)).min(LIFETIME / 4)
                    }
                };
                sleep_until(last_round + delay).await;
            } else if last_round.elapsed() > LIFETIME || Arc::strong_count(&self.wakeups) == 1 || self.pool.has_closed()
            {
                // Senders hold this lock too, so nothing can arrive between the check and the shutdown.
                let mut sender = self.wakeups.announcer.0.lock();
                if self.receiver.is_empty() {
                    *sender = None;
                    return;
                }
            }
        }
    }

    /// Moves `first` and any other queued enqueues into `self.open`, and returns the ones that weren't there yet.
    fn receive(&mut self, first: Option<(Enqueuer, Messages)>) -> Vec<Enqueuer> {
        let since = Instant::now();
        let others = std::iter::from_fn(|| self.receiver.try_recv().ok());
        let arrived = first.into_iter().chain(others.take(CAPACITY));
        let mut new = Vec::new();
        for (enqueuer, mut messages) in arrived {
            if self.open.contains_key(&enqueuer) {
                messages = Messages::ForAll;
            } else {
                new.push(enqueuer);
            }
            self.open.insert(enqueuer, Watched { since, messages });
        }
        new
    }

    /// Returns the oldest [recent](RECENT) transaction, if we can wait for its lock.
    fn oldest_recent(&self) -> Option<i64> {
        let recent = self.open.iter().filter(|(_, watched)| watched.since.elapsed() < RECENT);
        let (oldest, _) = recent.min_by_key(|(_, watched)| watched.since)?;
        self.can_wait.then_some(oldest.transaction)
    }

    async fn round(&mut self, new: &[Enqueuer]) -> Result<()> {
        // Take the connection out of `self` for the round, so that an error drops and closes it.
        let conn = match self.conn.take() {
            None => with_timeout(&*self.pool, self.pool.open_spare()).await?,
            conn => conn,
        };
        let Some(mut conn) = conn else {
            self.open.clear();
            return Ok(());
        };
        if let Some(transaction) = new
            .first()
            .map(|first| first.transaction)
            .or_else(|| self.oldest_recent())
            && self.can_wait
            && new.iter().all(|other| other.transaction == transaction)
        {
            self.announce_at_end(&mut conn, transaction).await?;
            self.receive(None);
        }
        if !self.open.is_empty() {
            self.announce_ended(&mut conn).await?;
        }
        self.conn = Some(conn);
        Ok(())
    }

    /// Waits for `transaction` to end by acquiring its advisory lock, and sends the notifications in the same round
    /// trip.
    async fn announce_at_end(&mut self, conn: &mut SpareConnection, transaction: i64) -> Result<()> {
        let plan = self.plan(|open| open.transaction == transaction);
        // Catching the lock timeout in a `DO` block keeps it out of the server log.
        let statements = format!(
            "{BEGIN}; SET LOCAL lock_timeout = {wait}; \
             DO $$ BEGIN PERFORM pg_advisory_xact_lock_shared({key}); {notify} \
             EXCEPTION WHEN lock_not_available THEN END $$; COMMIT",
            wait = LOCK_TIMEOUT.as_millis(),
            key = transaction ^ LOCK_MASK,
            notify = plan.notify,
        );
        let start = std::time::Instant::now();
        let waited = with_timeout(&*self.pool, conn.run(&statements)).await;
        self.can_wait = !matches!(&waited, Err(error) if error.kind() == ErrorKind::Denied);
        waited?;
        // A `DO` block can't return a result. But if it finished before the lock timeout, it must have acquired the
        // lock and sent the notifications.
        if start.elapsed() < LOCK_TIMEOUT {
            self.open.retain(|open, _| open.transaction != transaction);
            self.make_offers(plan);
        }
        Ok(())
    }

    /// Sends one notification or offer per topic for the watched transactions that have ended, whether they committed
    /// or rolled back.
    async fn announce_ended(&mut self, conn: &mut SpareConnection) -> Result<()> {
        with_timeout(&*self.pool, conn.run(BEGIN)).await?;
        let snapshot = Query::unprepared("SELECT txid_current_snapshot()::text");
        let snapshot: String = single_row(with_timeout(&*self.pool, conn.query(snapshot)).await?)?.take(0)?;
        // The snapshot's format is `xmin:xmax:xip,...`. A transaction is still open if its id is at least `xmax` or
        // appears in the `xip` list.
        let mut numbers = snapshot.split([':', ',']).filter_map(|number| number.parse().ok());
        let xmax: i64 = numbers.nth(1).unwrap_or(0);
        let running: HashSet<i64> = numbers.collect();
        let is_open = |open: &Enqueuer| open.transaction >= xmax || running.contains(&open.transaction);
        let plan = self.plan(|open| !is_open(open));
        let statements = format!("{}COMMIT", plan.notify);
        with_timeout(&*self.pool, conn.run(&statements)).await?;
        self.open.retain(|open, _| is_open(open));
        self.make_offers(plan);
        Ok(())
    }

    /// Chooses between an offer and a `NOTIFY` for each topic of the transactions that `has_ended` selects.
    fn plan(&self, has_ended: impl Fn(&Enqueuer) -> bool) -> Plan {
        let mut topics = HashMap::new();
        for (enqueuer, watched) in self.open.iter().filter(|(enqueuer, _)| has_ended(enqueuer)) {
            let messages = topics.entry(enqueuer.topic);
            messages
                .and_modify(|messages| *messages = Messages::ForAll)
                .or_insert(watched.messages);
        }
        let mut plan = Plan::default();
        for (topic, messages) in topics {
            match (messages, self.wakeups.consumers.find(topic)) {
                (Messages::One(id), Some(recipient)) => plan.offers.push((topic, id, recipient)),
                _ => plan.notify += &notify([topic]),
            }
        }
        plan
    }

    fn make_offers(&mut self, plan: Plan) {
        for (topic, id, recipient) in plan.offers {
            let wakeups = Arc::downgrade(&self.wakeups);
            let notify_all = move || {
                if let Some(wakeups) = wakeups.upgrade() {
                    Announcer::watch(&wakeups, ENDED, topic, Messages::ForAll);
                }
            };
            let (offer, accepted) = Offer::new(id, Arc::new(notify_all));
            recipient(offer);
            let deadline = Instant::now() + OFFER_TIMEOUT;
            self.offers.push(OpenOffer {
                topic,
                deadline,
                accepted,
            });
        }
    }

    /// Waits for the responses to this round's offers, and returns the topics of those that were not accepted. It also
    /// adds those topics to `self.open`, so that a later round sends their `NOTIFY` if this round fails.
    async fn wait_for_offers(&mut self) -> HashSet<Topic> {
        let mut declined = HashSet::new();
        for OpenOffer {
            topic,
            deadline,
            accepted,
        } in mem::take(&mut self.offers)
        {
            if !matches!(timeout_at(deadline, accepted).await, Ok(Ok(()))) {
                let watched = Watched {
                    since: Instant::now(),
                    messages: Messages::ForAll,
                };
                self.open.insert(
                    Enqueuer {
                        transaction: ENDED,
                        topic,
                    },
                    watched,
                );
                declined.insert(topic);
            }
        }
        declined
    }

    /// Sends the `NOTIFY` for declined offers now, instead of after the delay between rounds.
    async fn announce_declined(&mut self, topics: HashSet<Topic>) -> Result<()> {
        let Some(mut conn) = self.conn.take_if(|_| !topics.is_empty()) else {
            return Ok(());
        };
        let statements = format!("{BEGIN}; {}COMMIT", notify(topics.iter().copied()));
        with_timeout(&*self.pool, conn.run(&statements)).await?;
        self.open
            .retain(|open, _| open.transaction != ENDED || !topics.contains(&open.topic));
        self.conn = Some(conn);
        Ok(())
    }
}

/// Returns the delay after a round that handled `new` enqueues and started `idle_time` after the previous round.
fn delay_after(new: usize, idle_time: Duration) -> Duration {
    match new {
        1.. if idle_time >= 2 * ROUND_DELAY => FIRST_DELAY,
        1 => SHORT_DELAY,
        _ => ROUND_DELAY,
    }
}

/// Returns a `NOTIFY` statement, ending in a semicolon, for each topic.
fn notify(topics: impl IntoIterator<Item = Topic>) -> String {
    let mut statements = String::new();
    for topic in topics {
        let _ = write!(statements, "NOTIFY {CHANNEL}, '{topic}'; ");
    }
    statements
}

fn log(error: &Error) {
    if error.is_retryable() {
        tracing::debug!(%error, "cannot wake the consumers of other processes");
    } else {
        tracing::warn!(
            code = "postgres_notify_failed",
            %error,
            help = "No data is at risk. Fix the PostgreSQL error in `error`, or have the developers turn `NOTIFY` off \
                    with the store's `wakeups(false)` option.",
            "could not notify other instances of new messages; they find them by polling, so latency is higher"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the rounds in one second if each round finds `new` enqueues.
    fn rounds_per_second(new: usize) -> u32 {
        let (mut time, mut delay, mut rounds) = (Duration::ZERO, Duration::ZERO, 0);
        while time < Duration::from_secs(1) {
            delay = delay_after(new, delay);
            time += delay;
            rounds += 1;
        }
        rounds
    }

    #[test]
    fn chain_of_jobs_gets_more_wakeups_than_a_busy_producer_or_an_open_transaction() {
        assert_eq!([1, 2, 500, 0].map(rounds_per_second), [50, 25, 25, 25]);
    }
}
