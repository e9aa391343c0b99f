//! A store whose steps fail or hang when a test wants it, and other helpers.

use std::collections::{HashMap, VecDeque};
use std::error::Error as StdError;
use std::fmt;
use std::future::poll_fn;
use std::num::NonZeroU32;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::task::Poll;
use std::time::Duration;

use inbox_core::store::UnfinishedEnqueues;
use inbox_core::{
    Claim, ConsumerGroup, Delivery, Error, ErrorKind, Inbox, InboxStore, Key, MemoryInbox, MemoryTx, MessageId,
    Outcome, Pending, Result, RetryPolicy, Transactions, Upkeep, WaitPolicy, async_trait,
};

/// The messages that were billed, in order.
pub(crate) type Ledger = Vec<MessageId>;
pub(crate) type Tx = MemoryTx<Ledger>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Step {
    Begin,
    Claim,
    Commit,
    Rollback,
}

/// What happens in a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Turn {
    Well,
    /// The step does nothing and returns an error of this kind.
    Fails(ErrorKind),
    /// The step fails with [`ErrorKind::Busy`] after this time.
    BusyAfter(Duration),
    /// The step succeeds, but returns an error of this kind.
    SucceedsBut(ErrorKind),
    /// The step starts after this time.
    Waits(Duration),
    /// The step succeeds, but returns only after this time.
    AnswersAfter(Duration),
}

pub(crate) const HANGS: Turn = Turn::Waits(Duration::MAX);

/// A [`MemoryInbox`] in which tests can make steps fail; see [`next`](Self::next).
#[derive(Debug)]
pub(crate) struct Faulty {
    pub(crate) memory: MemoryInbox<Ledger>,
    turns: Mutex<HashMap<Step, VecDeque<Turn>>>,
    calls: Mutex<Vec<Step>>,
    /// The store's longest wait, if it differs from the default.
    pub(crate) longest_wait: OnceLock<Duration>,
}

impl Faulty {
    /// Sets what happens in the next calls of `step`. Later calls succeed.
    pub(crate) fn next(&self, step: Step, turns: impl IntoIterator<Item = Turn>) {
        self.turns().entry(step).or_default().extend(turns);
    }

    /// Sets what happens in all calls of `step`, until [`recover`](Self::recover) is called.
    pub(crate) fn always(&self, step: Step, turn: Turn) {
        self.next(step, vec![turn; 1_000]);
    }

    pub(crate) fn recover(&self) {
        self.turns().clear();
    }

    /// Returns all calls so far.
    pub(crate) fn calls(&self) -> Vec<Step> {
        self.calls.lock().unwrap().clone()
    }

    /// Returns the number of transactions so far.
    pub(crate) fn transactions(&self) -> usize {
        self.calls().iter().filter(|step| **step == Step::Begin).count()
    }

    fn turns(&self) -> MutexGuard<'_, HashMap<Step, VecDeque<Turn>>> {
        self.turns.lock().unwrap()
    }

    /// Runs a step. Each step yields before and after its work, so that tests can drop the future there.
    async fn take<T>(&self, step: Step, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.calls.lock().unwrap().push(step);
        tokio::task::yield_now().await;
        let turn = self.turns().get_mut(&step).and_then(VecDeque::pop_front);
        let error = |kind| Err(Error::new(kind, format!("the test wants an error of kind {kind}")));
        match turn.unwrap_or(Turn::Well) {
            Turn::Fails(kind) => return error(kind),
            Turn::BusyAfter(time) => {
                tokio::time::sleep(time).await;
                return error(ErrorKind::Busy);
            }
            Turn::Waits(time) => tokio::time::sleep(time).await,
            Turn::SucceedsBut(kind) => return work.await.and_then(|_| error(kind)),
            Turn::AnswersAfter(time) => {
                let result = work.await;
                tokio::time::sleep(time).await;
                return result;
            }
            Turn::Well => {}
        }
        let result = work.await;
        tokio::task::yield_now().await;
        result
    }
}

#[async_trait]
impl InboxStore for Faulty {
    type Tx = Tx;

    async fn try_claim(&self, tx: &mut Tx, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        self.take(Step::Claim, self.memory.try_claim(tx, group, delivery)).await
    }

    async fn try_claim_batch(&self, tx: &mut Tx, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        self.take(Step::Claim, self.memory.try_claim_batch(tx, group, deliveries))
            .await
    }
}

#[async_trait]
impl Transactions for Faulty {
    async fn begin(&self) -> Result<Tx> {
        self.take(Step::Begin, self.memory.begin()).await
    }

    async fn commit(&self, tx: Tx) -> Result<()> {
        self.take(Step::Commit, self.memory.commit(tx)).await
    }

    async fn rollback(&self, tx: Tx) -> Result<()> {
        self.take(Step::Rollback, self.memory.rollback(tx)).await
    }

    fn classify(&self, error: &(dyn StdError + 'static)) -> Option<ErrorKind> {
        error.downcast_ref::<DriverError>().map(|error| error.0)
    }

    fn longest_wait(&self) -> Duration {
        let default = self.memory.longest_wait();
        self.longest_wait.get().copied().unwrap_or(default)
    }

    fn unfinished_enqueues<'t>(&self, tx: &'t mut Tx) -> Option<&'t mut UnfinishedEnqueues> {
        self.memory.unfinished_enqueues(tx)
    }

    fn pending(&self) -> Option<&dyn Pending<Tx = Tx>> {
        Some(&self.memory)
    }
}

/// An error of the store's driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DriverError(pub(crate) ErrorKind);

impl fmt::Display for DriverError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "driver error: {}", self.0)
    }
}

impl StdError for DriverError {}

/// Creates an inbox on a healthy store. It makes three attempts, without pauses.
pub(crate) fn inbox() -> Inbox<Faulty> {
    let store = Faulty {
        memory: MemoryInbox::with_state(Ledger::new()).with_wait(WaitPolicy::DontWait),
        turns: Mutex::default(),
        calls: Mutex::default(),
        longest_wait: OnceLock::new(),
    };
    Inbox::new(store, "billing").unwrap().with_retry(attempts(3))
}

pub(crate) fn attempts(count: u32) -> RetryPolicy {
    RetryPolicy::never().with_attempts(NonZeroU32::new(count).unwrap())
}

pub(crate) fn id(name: &str) -> MessageId {
    MessageId::new(name).unwrap()
}

/// Returns the ids of `m0`, `m1` and so on.
pub(crate) fn ids(count: usize) -> Vec<MessageId> {
    (0..count).map(|number| id(&format!("m{number}"))).collect()
}

/// Bills a message, which is its effect.
pub(crate) async fn bill(tx: &mut Tx, id: MessageId) -> Result<()> {
    tokio::task::yield_now().await;
    tx.apply(move |ledger| ledger.push(id));
    tokio::task::yield_now().await;
    Ok(())
}

pub(crate) async fn process(inbox: &Inbox<Faulty>, id: MessageId) -> Result<Outcome<()>> {
    inbox.process(id, async |tx| bill(tx, id).await).await
}

pub(crate) async fn process_all(inbox: &Inbox<Faulty>, ids: &[MessageId]) -> Vec<Result<Outcome<()>>> {
    let handler = async |tx: &mut Tx, new: &[&MessageId]| {
        for &&id in new {
            bill(tx, id).await?;
        }
        Ok::<_, Error>(())
    };
    inbox.process_batch(ids, |id| *id, handler).await
}

pub(crate) fn is_processed(outcome: &Result<Outcome<()>>) -> bool {
    matches!(outcome, Ok(Outcome::Processed(())))
}

pub(crate) fn is_duplicate(outcome: &Result<Outcome<()>>) -> bool {
    matches!(outcome, Ok(Outcome::Duplicate(_)))
}

pub(crate) async fn has_record(inbox: &Inbox<Faulty>, id: MessageId) -> bool {
    let key = Key::new(inbox.group().clone(), id);
    inbox.store().memory.find(&key).await.unwrap().is_some()
}

/// Returns how many of the messages were processed. Panics if a message was billed twice, or has a record without a
/// bill or a bill without a record.
pub(crate) async fn processed(inbox: &Inbox<Faulty>, ids: &[MessageId]) -> usize {
    let ledger = inbox.store().memory.state(Clone::clone);
    let mut processed = 0;
    for &id in ids {
        let effects = ledger.iter().filter(|effect| **effect == id).count();
        let records = usize::from(has_record(inbox, id).await);
        assert_eq!(effects, records, "effects and records of {id}");
        processed += effects;
    }
    assert_eq!(ledger.len(), processed, "effects of other messages");
    processed
}

/// Does what a `COMMIT` in a handler's own SQL would do. The store notices it at the rollback.
pub(crate) async fn commit_in_handler(store: &Faulty, tx: &mut Tx) {
    let own = std::mem::replace(tx, store.memory.begin().await.unwrap());
    store.memory.commit(own).await.unwrap();
    store.next(Step::Rollback, [Turn::Fails(ErrorKind::TransactionEnded)]);
}

/// Polls `future` at most `polls` times, then drops it. Returns the result if the future finished.
pub(crate) async fn drop_after<F: Future>(polls: usize, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut left = polls;
    poll_fn(move |context| {
        if left == 0 {
            return Poll::Ready(None);
        }
        left -= 1;
        match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if left == 0 => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}
