//! [`Consumer`], the simulated consumer through which tests claim and process messages.

use std::time::{Duration, SystemTime};

use inbox_core::{Claim, ConsumerGroup, Delivery, ErrorKind, Key, MessageId, Processed, Purge, Purged, Record, Result};

use crate::Law;
use crate::context::{Check, Context, Problem, Tasks, UNKNOWN_CAUSE, describe, effect_of, expect, group_named};
use crate::erased::{Store, Tx};

/// A simulated consumer process: a store with its own connections, and a consumer group.
#[derive(Clone)]
pub(crate) struct Consumer {
    pub(crate) cx: Context,
    pub(crate) store: Store,
    pub(crate) group: ConsumerGroup,
    /// Whether to call the store's batch methods, such as `try_claim_batch`, instead of the single-message ones, such
    /// as `try_claim`.
    pub(crate) in_batches: bool,
    isolation: Option<String>,
}

impl Context {
    /// Opens a new store, sets it up, and returns a consumer that uses it.
    pub(crate) async fn consumer(&self, group: &str) -> Check<Consumer> {
        let consumer = self.consumer_of(self.fixture().connect().await?, group);
        consumer.store.setup().await?;
        self.init_for_store(&consumer.store).await;
        Ok(consumer)
    }

    pub(crate) fn consumer_of(&self, store: Store, group: &str) -> Consumer {
        Consumer::new(self.clone(), store, group_named(group))
    }
}

/// Wrappers around the store's methods. Many of them also log what they do (`cx.step`), so that a failure report can
/// list the steps that led to the failure.
impl Consumer {
    pub(crate) const fn new(cx: Context, store: Store, group: ConsumerGroup) -> Self {
        Self {
            cx,
            store,
            group,
            in_batches: false,
            isolation: None,
        }
    }

    /// Returns two clones of this consumer: one claims with `try_claim`, the other with `try_claim_batch`. Tests run
    /// both, because the two methods must behave identically.
    pub(crate) fn with_both_methods(&self) -> [Self; 2] {
        [false, true].map(|in_batches| Self {
            in_batches,
            ..self.clone()
        })
    }

    /// Returns the name of the method that this consumer claims with.
    pub(crate) const fn method(&self) -> &'static str {
        if self.in_batches {
            "try_claim_batch"
        } else {
            "try_claim"
        }
    }

    pub(crate) fn of_group(&self, group: &str) -> Self {
        Self {
            group: group_named(group),
            ..self.clone()
        }
    }

    pub(crate) fn at_isolation(&self, level: &str) -> Self {
        Self {
            isolation: Some(level.into()),
            ..self.clone()
        }
    }

    pub(crate) fn key(&self, id: MessageId) -> Key {
        Key::new(self.group.clone(), id)
    }

    pub(crate) async fn begin(&self) -> Check<Tx> {
        self.cx.step("began a transaction");
        self.cx.retry(|| self.try_begin()).await
    }

    async fn try_begin(&self) -> Result<Tx> {
        match &self.isolation {
            Some(level) => self.store.fixture.begin_at(level).await,
            None => self.store.begin().await,
        }
    }

    pub(crate) async fn claim(&self, tx: &mut Tx, delivery: impl Into<Delivery>) -> Check<Claim> {
        let delivery = delivery.into();
        self.cx
            .step(format!("claimed message {} with {}", delivery.id(), self.method()));
        Ok(self.try_claim(tx, delivery).await?)
    }

    pub(crate) async fn try_claim(&self, tx: &mut Tx, delivery: Delivery) -> Result<Claim> {
        if self.in_batches {
            let mut claims = self.store.try_claim_batch(tx, &self.group, &[delivery]).await?;
            Ok(claims.remove(0))
        } else {
            self.store.try_claim(tx, &self.group, delivery).await
        }
    }

    /// Claims a message and checks that the result is `New`.
    pub(crate) async fn claim_new(&self, tx: &mut Tx, delivery: impl Into<Delivery>) -> Check {
        let claim = self.claim(tx, delivery).await?;
        expect(claim.is_new(), "New", claim_name(&claim))
    }

    pub(crate) async fn claim_batch(&self, tx: &mut Tx, ids: &[MessageId]) -> Check<Vec<Claim>> {
        self.cx.step(format!("claimed a batch of {} messages", ids.len()));
        Ok(self.try_claim_batch(tx, ids).await?)
    }

    /// Claims a batch without adding a step to the failure report. Returns the store's error as is, instead of turning
    /// it into a test failure, so that the test can inspect it.
    pub(crate) async fn try_claim_batch(&self, tx: &mut Tx, ids: &[MessageId]) -> Result<Vec<Claim>> {
        let deliveries: Vec<Delivery> = ids.iter().copied().map(Delivery::new).collect();
        self.store.try_claim_batch(tx, &self.group, &deliveries).await
    }

    /// Makes the database write that stands in for a handler's work (the message's "effect"), such as inserting a row.
    pub(crate) async fn write_effect(&self, tx: &mut Tx, id: MessageId) -> Check {
        self.cx.step(format!("wrote the effect of message {id}"));
        Ok(self.store.fixture.write_effect(tx, &effect_of(id)).await?)
    }

    pub(crate) async fn commit(&self, tx: Tx) -> Check {
        self.cx.step("committed");
        Ok(self.store.commit(tx).await?)
    }

    /// Commits `tx`. Returns `false` if the commit fails with a retryable error.
    pub(crate) async fn try_commit(&self, tx: Tx) -> Check<bool> {
        match self.store.commit(tx).await {
            Err(error) if error.is_retryable() => Ok(false),
            committed => Ok(committed.map(|()| true)?),
        }
    }

    pub(crate) async fn rollback(&self, tx: Tx) -> Check {
        self.cx.step("rolled back");
        Ok(self.store.rollback(tx).await?)
    }

    pub(crate) async fn find(&self, id: MessageId) -> Check<Option<Record>> {
        let key = self.key(id);
        self.cx.retry(|| self.store.find(&key)).await
    }

    /// Reads the store's clock by processing a new message in a separate group and returning its record's timestamp.
    pub(crate) async fn now(&self) -> Check<SystemTime> {
        let (reader, id) = (self.of_group("now"), self.cx.new_id());
        let _new = reader.process(id).await?;
        let time = reader.find(id).await?.and_then(|record| record.processed_at);
        time.ok_or_else(|| Problem::new("a record with a timestamp", "none").because(UNKNOWN_CAUSE))
    }

    /// Checks that exactly `count` of these messages have a record.
    pub(crate) async fn expect_records(&self, ids: &[MessageId], count: usize) -> Check {
        let mut found = 0;
        for &id in ids {
            found += usize::from(self.find(id).await?.is_some());
        }
        let expected = format!("{count} of {} records to exist in group {}", ids.len(), self.group);
        expect(found == count, expected, found)
    }

    /// Purges one batch of old records, and advances `purge.cursor` so that the next call continues from there.
    pub(crate) async fn purge_step(&self, purge: &mut Purge) -> Check<Purged> {
        purge.follows_cursors = true;
        let step = self.cx.retry(|| self.store.purge(purge)).await?;
        purge.cursor = step.cursor;
        Ok(step)
    }

    /// Advances the database's clock. Returns `false` if the test setup for this store cannot do that.
    pub(crate) async fn try_advance_clock(&self, by: Duration) -> Check<bool> {
        if self.cx.fixture().cannot(Law::Clock).is_some() {
            return Ok(false);
        }
        self.try_age_data(by).await
    }

    /// Like [`try_advance_clock`](Self::try_advance_clock), but also accepts a fixture that shifts the stored times
    /// instead. Timestamps that were read earlier are then no longer comparable.
    pub(crate) async fn try_age_data(&self, by: Duration) -> Check<bool> {
        match self.store.fixture.advance_clock(by).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(false),
            advanced => advanced?,
        }
        self.cx.step(format!("advanced the database's clock by {by:?}"));
        Ok(true)
    }

    /// Calls `forget` for a message and checks that it returns `expected`.
    pub(crate) async fn forget(&self, id: MessageId, expected: bool) -> Check {
        self.cx.step(format!("called `forget` for message {id}"));
        let key = self.key(id);
        let forgotten = self.cx.retry(|| self.store.forget(&key)).await?;
        expect(
            forgotten == expected,
            format!("`forget` to return {expected}"),
            forgotten,
        )
    }

    /// Processes a message as an application would: claims it, writes its effect and commits. Retries after `InFlight`
    /// and after retryable errors, so the result is `New` or `Duplicate`.
    ///
    /// Does not log test steps, because it may run in a background task while the test is logging its own.
    pub(crate) async fn process(&self, delivery: impl Into<Delivery>) -> Check<Claim> {
        let delivery = delivery.into();
        loop {
            match self.attempt(delivery).await {
                Ok(Claim::InFlight(_)) => self.cx.backoff_after("InFlight".into()).await,
                Ok(claim) => return Ok(claim),
                Err(error) if error.is_retryable() => self.cx.backoff_after(describe(&error)).await,
                Err(error) => {
                    let expected = "a claim result, or a retryable error after a conflict with another transaction";
                    return Err(Problem::new(expected, describe(&error)));
                }
            }
        }
    }

    async fn attempt(&self, delivery: Delivery) -> Result<Claim> {
        if self.in_batches || self.isolation.is_some() {
            return self.process_in(self.try_begin().await?, delivery).await;
        }
        match self.store.begin_with_claim(&self.group, delivery).await? {
            (tx, true) => self.finish(tx, delivery, Ok(Claim::New)).await,
            (tx, false) => self.process_in(tx, delivery).await,
        }
    }

    /// Makes one attempt to process a message, in an open transaction.
    pub(crate) async fn process_in(&self, mut tx: Tx, delivery: Delivery) -> Result<Claim> {
        let claim = self.try_claim(&mut tx, delivery).await;
        self.finish(tx, delivery, claim).await
    }

    /// Ends the transaction. If the message is new, makes the simulated handler's write and commits. Otherwise rolls
    /// back.
    async fn finish(&self, mut tx: Tx, delivery: Delivery, claim: Result<Claim>) -> Result<Claim> {
        let claimed = match claim {
            Ok(Claim::New) => {
                let written = self
                    .store
                    .fixture
                    .write_effect(&mut tx, &effect_of(delivery.id()))
                    .await;
                // Keep the transaction open briefly, so that concurrent consumers overlap with it.
                tokio::time::sleep(Duration::from_millis(1)).await;
                written.map(|()| Claim::New)
            }
            claimed => claimed,
        };
        match claimed {
            Ok(Claim::New) => self.store.commit(tx).await.map(|()| Claim::New),
            Ok(claim) => self.store.rollback(tx).await.map(|()| claim),
            Err(error) => {
                // Ignore rollback errors: the database may already have aborted the transaction.
                let _ = self.store.rollback(tx).await;
                Err(error)
            }
        }
    }

    /// Processes a message and checks that it is new. Then checks that a redelivery is a duplicate, and that the effect
    /// was committed exactly once.
    pub(crate) async fn expect_new(&self, id: MessageId) -> Check {
        self.cx.step(format!("processed message {id}"));
        let claim = self.process(id).await?;
        expect(claim.is_new(), "New", claim_name(&claim))?;
        self.expect_duplicate(id).await?;
        self.cx.expect_effects(id, 1).await
    }

    /// Processes a message, and checks that it is a duplicate.
    pub(crate) async fn expect_duplicate(&self, id: MessageId) -> Check<Processed> {
        self.cx.step(format!("processed message {id} again"));
        match self.process(id).await? {
            Claim::Duplicate(processed) => Ok(processed),
            claim => Err(Problem::new("Duplicate", claim_name(&claim))),
        }
    }

    /// Processes messages, and checks that all of them are new. Logs this as one step.
    pub(crate) async fn process_all(&self, ids: &[MessageId]) -> Check {
        self.cx
            .step(format!("processed {} messages of group {}", ids.len(), self.group));
        for &id in ids {
            let claim = self.process(id).await?;
            expect(claim.is_new(), format!("New for message {id}"), claim_name(&claim))?;
        }
        Ok(())
    }
}

/// Has several consumers process the same message concurrently, and checks that exactly one of them commits.
pub(crate) async fn race(consumers: Vec<Consumer>, id: MessageId) -> Check {
    let cx = consumers[0].cx.clone();
    cx.step(format!("{} consumers processed message {id} at once", consumers.len()));
    let tasks = consumers
        .into_iter()
        .map(|consumer| async move { consumer.process(id).await });
    let claims = Tasks::start(tasks).join().await?;
    let new = claims.iter().filter(|claim| claim.is_new()).count();
    expect(
        new == 1,
        "exactly one consumer to get New and commit",
        format!("{new} consumers committed"),
    )?;
    cx.expect_effects(id, 1).await
}

/// Returns the name of the claim's variant, for failure reports.
pub(crate) const fn claim_name(claim: &Claim) -> &'static str {
    match claim {
        Claim::New => "New",
        Claim::Duplicate(_) => "Duplicate",
        Claim::InFlight(_) => "InFlight",
    }
}

/// Checks that the results of a batch claim have the expected variant names, in order.
pub(crate) fn expect_claims<'a>(claims: &[Claim], expected: impl IntoIterator<Item = &'a str>) -> Check {
    let expected: Vec<&str> = expected.into_iter().collect();
    let got: Vec<&str> = claims.iter().map(claim_name).collect();
    expect(got == expected, expected.join(", "), got.join(", "))
}
