//! Compares the time per message with a large and a small backlog of pending messages. Both stores have as many records,
//! so that they differ only in their backlogs.

use std::time::{Duration, Instant};

use inbox::{
    BoxError, ConsumerGroup, Delivery, Lease, Message, MessageId, Pending, PendingMessage, PendingState, Take,
    Transactions, Upkeep,
};
use inbox_test_servers::unique_name;

type Result<T = ()> = std::result::Result<T, BoxError>;

const SMALL: u32 = 1_000;
pub const BATCH: u32 = 100;
const HOUR: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Clone, Copy)]
enum Shape {
    OneKey,
    ManyKeys,
    /// Keys with ten messages, of which all but the first are due. Only the newest messages can run.
    MostKeysBlocked,
}

/// Works on a small and a large backlog alternately, so that other load affects both. `open` opens an empty store.
pub async fn compare<S: Transactions + Upkeep + Pending>(
    size: u32,
    rounds: u32,
    open: impl AsyncFn(String) -> inbox::Result<S>,
) -> Result {
    for shape in [Shape::OneKey, Shape::ManyKeys, Shape::MostKeysBlocked] {
        let mut small = Backlog::fill(open(unique_name()).await?, shape, SMALL, size).await?;
        let mut large = Backlog::fill(open(unique_name()).await?, shape, size, size).await?;
        // The mean, because a median would count SQLite's checkpoints either in every round or in none.
        let (mut small_time, mut large_time) = (Duration::ZERO, Duration::ZERO);
        for _ in 0..rounds {
            small_time += small.round().await?;
            large_time += large.round().await?;
        }
        let [small, large] = [small_time, large_time].map(|time| (time / rounds).as_secs_f64() * 1e6);
        println!(
            "  {:<16} {SMALL} pending {small:>8.1} us   {size} pending {large:>8.1} us   ratio {:.2}",
            format!("{shape:?}"),
            large / small
        );
    }
    Ok(())
}

/// A constant number of pending messages.
struct Backlog<S> {
    store: S,
    group: ConsumerGroup,
    shape: Shape,
    size: u32,
    parked: u32,
}

impl<S: Transactions + Upkeep + Pending> Backlog<S> {
    async fn fill(store: S, shape: Shape, size: u32, records: u32) -> Result<Self> {
        store.setup().await?;
        let mut backlog = Self {
            store,
            group: ConsumerGroup::new("bench")?,
            shape,
            size,
            parked: 0,
        };
        backlog.add_records(records.saturating_sub(size)).await?;
        while backlog.parked < size {
            backlog.park((size - backlog.parked).min(500)).await?;
        }
        Ok(backlog)
    }

    /// Adds the records of processed messages.
    async fn add_records(&self, count: u32) -> Result {
        let ids = (0..count).map(|number| MessageId::new(format!("processed-{number}")).map(Delivery::new));
        for batch in ids.collect::<inbox::Result<Vec<_>>>()?.chunks_mut(500) {
            batch.sort_by_key(Delivery::id);
            let mut tx = self.store.begin().await?;
            self.store.try_claim_batch(&mut tx, &self.group, batch).await?;
            self.store.commit(tx).await?;
        }
        Ok(())
    }

    /// Takes and settles a batch, and parks as many new messages. Returns the time per message.
    async fn round(&mut self) -> Result<Duration> {
        let start = Instant::now();
        let taken = self
            .store
            .take_batch(&self.group, &Take::new(BATCH, HOUR).per_key(BATCH))
            .await?
            .messages;
        let leases: Vec<Lease> = taken.iter().map(|taken| taken.message.lease()).collect();
        assert!(!leases.is_empty(), "messages are due, but the store returned none");
        let mut tx = self.store.begin().await?;
        assert!(
            !self
                .store
                .settle_batch(&mut tx, &self.group, &leases)
                .await?
                .contains(&None)
        );
        self.store.commit(tx).await?;
        let count = leases.len().try_into()?;
        self.park(count).await?;
        Ok(start.elapsed() / count)
    }

    /// Parks new messages, with the same calls as an ordered consumer.
    async fn park(&mut self, count: u32) -> Result {
        let numbers = self.parked..self.parked + count;
        let messages: Vec<_> = numbers.map(|number| self.message(number)).collect::<Result<_>>()?;
        self.parked += count;
        let batch: Vec<_> = messages.iter().map(|(message, delay)| (message, *delay)).collect();
        let mut deliveries: Vec<Delivery> = batch.iter().map(|(parked, _)| parked.message.id.into()).collect();
        deliveries.sort_by_key(Delivery::id);
        let mut keys: Vec<String> = batch
            .iter()
            .filter_map(|(parked, _)| parked.ordering_key.clone())
            .collect();
        keys.dedup();

        let mut tx = self.store.begin().await?;
        self.store.try_claim_batch(&mut tx, &self.group, &deliveries).await?;
        self.store.blocked_keys(&mut tx, &self.group, &keys).await?;
        assert!(!self.store.park_batch(&mut tx, &batch).await?.contains(&false));
        Ok(self.store.commit(tx).await?)
    }

    /// Returns a message and its delay.
    fn message(&self, number: u32) -> Result<(PendingMessage, Duration)> {
        let (key, is_due) = match self.shape {
            Shape::OneKey => (0, true),
            // Half a batch can run, so the store also has to find out that there are no more.
            Shape::MostKeysBlocked if number + BATCH / 2 < self.size => (number / 10, number % 10 != 0),
            Shape::ManyKeys | Shape::MostKeysBlocked => (number, true),
        };
        let message = Message::new(MessageId::new(format!("message-{number}"))?, [0; 100]);
        let mut message = PendingMessage::new(self.group.clone(), message, PendingState::Waiting);
        message.ordering_key = Some(format!("key-{key}"));
        Ok((message, if is_due { Duration::ZERO } else { HOUR }))
    }
}
