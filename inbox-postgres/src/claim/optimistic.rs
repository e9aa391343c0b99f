//! Claims a large batch with a plain `INSERT`, if the [`Forecast`] knows its duplicates.

use std::time::Instant;

use foldhash::HashMap;
use inbox_core::uuid::Uuid;
use inbox_core::{Claim, ConsumerGroup, Delivery, Result};
use parking_lot::Mutex;

use crate::caches::forecast::Forecast;
use crate::driver::Pool;
use crate::error;
use crate::identity::Identity;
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
        let is_known = forecast.lock().recognize(group, deliveries);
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
        if new.len() < SMALLEST_BATCH || tx.is_used() || !self.forecast.lock().is_reliable(Instant::now()) {
            return Ok(None);
        }
        let known: Vec<Uuid> = self
            .select(self.deliveries, true)
            .map(|one| one.id().as_uuid())
            .collect();
        let insert = store.insert_query(self.group, &new, |inserts| &inserts.batch_of_new);
        let rows = match tx.rows(insert.bind(known)).await {
            Err(error) if error::is_unique_violation::<P::Connection>(&error) => return self.undo(tx).await,
            rows => rows?,
        };
        let (mut inserted, mut found) = (0_i64, Vec::new());
        for mut row in rows {
            Identity::remember(tx.parts().1, &mut row)?;
            inserted = row.take(3)?;
            found.extend(store.read_record(&mut row, 4)?);
        }
        // Nothing is inserted then. The others may be in flight.
        if found.len() + new.len() != self.deliveries.len() {
            return Ok(None);
        }
        if usize::try_from(inserted) != Ok(new.len()) {
            return self.undo(tx).await;
        }
        store.wait_until_durable(tx.conn(), &found).await?;
        let records: HashMap<_, _> = found.into_iter().map(|found| (found.id, found.processed)).collect();
        let record = |one: &Delivery| records.get(&one.id().as_uuid()).copied();
        Ok(Some(
            self.deliveries
                .iter()
                .map(|one| record(one).map_or(Claim::New, Claim::Duplicate))
                .collect(),
        ))
    }

    async fn undo<P: Pool>(&self, tx: &mut PostgresTx<P>) -> Result<Option<Vec<Claim>>> {
        self.forecast.lock().note_failure(Instant::now());
        tx.start_over().await.map(|()| None)
    }

    /// Tells the forecast the answers.
    pub(crate) fn compare_with(&self, claims: &[Claim]) {
        let mut forecast = self.forecast.lock();
        self.select(claims, false)
            .for_each(|claim| forecast.learn(claim.is_new()));
    }

    fn select<'i, T>(&self, items: &'i [T], is_known: bool) -> impl Iterator<Item = &'i T> {
        let all = items.iter().zip(&self.is_known);
        all.filter_map(move |(item, its)| (*its == is_known).then_some(item))
    }
}
