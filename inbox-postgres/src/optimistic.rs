//! Claims a large batch with a plain `INSERT`, if the [`Forecast`] knows its duplicates.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use inbox_core::{Claim, ConsumerGroup, Delivery, Result};

use crate::driver::Pool;
use crate::error;
use crate::forecast::Forecast;
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// With fewer messages, the round trips cost much more than the records.
const SMALLEST_BATCH: usize = 50;

/// A batch with what the forecast says of it.
pub(crate) struct Guess<'g> {
    forecast: &'g Mutex<Forecast>,
    group: &'g ConsumerGroup,
    deliveries: &'g [Delivery],
    /// Whether each is expected to be a duplicate.
    is_known: Vec<bool>,
}

impl<'g> Guess<'g> {
    pub(crate) fn new(forecast: &'g Mutex<Forecast>, group: &'g ConsumerGroup, deliveries: &'g [Delivery]) -> Self {
        let is_known = lock(forecast).recognize(group, deliveries);
        Self {
            forecast,
            group,
            deliveries,
            is_known,
        }
    }

    /// Reads the records of the known messages, and inserts the others. Returns `None` if it has claimed nothing, because the
    /// guess is wrong or not worth a try.
    pub(crate) async fn claim<P: Pool>(
        &self,
        store: &PostgresInbox<P>,
        tx: &mut PostgresTx<P>,
    ) -> Result<Option<Vec<Claim>>> {
        let new: Vec<Delivery> = self.select(self.deliveries, false).copied().collect();
        if new.len() < SMALLEST_BATCH || tx.is_used() || !lock(self.forecast).is_reliable(Instant::now()) {
            return Ok(None);
        }
        let mut records = HashMap::new();
        if new.len() < self.deliveries.len() {
            let known = self.select(self.deliveries, true).map(|one| one.id().as_uuid());
            let found = store.find_durable(tx.conn(), self.group, known.collect()).await?;
            records.extend(found.into_iter().map(|found| (found.id, found.processed)));
        }
        // The others may be in flight.
        if records.len() + new.len() != self.deliveries.len() {
            return Ok(None);
        }
        let insert = store.insert_query(self.group, &new, |inserts| &inserts.batch_of_new);
        let inserted = match tx.row_with_identity(insert).await {
            Err(error) if error::is_unique_violation::<P::Connection>(&error) => 0,
            row => row?.take::<i64>(3)?,
        };
        if usize::try_from(inserted) != Ok(new.len()) {
            lock(self.forecast).note_failure(Instant::now());
            return tx.start_over().await.map(|()| None);
        }
        let record = |one: &Delivery| records.get(&one.id().as_uuid()).copied();
        Ok(Some(
            self.deliveries
                .iter()
                .map(|one| record(one).map_or(Claim::New, Claim::Duplicate))
                .collect(),
        ))
    }

    /// Tells the forecast the answers.
    pub(crate) fn compare_with(&self, claims: &[Claim]) {
        let mut forecast = lock(self.forecast);
        self.select(claims, false)
            .for_each(|claim| forecast.learn(claim.is_new()));
    }

    fn select<'i, T>(&self, items: &'i [T], is_known: bool) -> impl Iterator<Item = &'i T> {
        let all = items.iter().zip(&self.is_known);
        all.filter_map(move |(item, its)| (*its == is_known).then_some(item))
    }
}

fn lock(forecast: &Mutex<Forecast>) -> MutexGuard<'_, Forecast> {
    forecast.lock().unwrap_or_else(PoisonError::into_inner)
}
