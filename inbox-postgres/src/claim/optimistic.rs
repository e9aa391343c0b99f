//! Claims a large batch with a plain `INSERT`, relying on the [`DuplicatePredictor`] to identify its duplicates.

use std::time::Instant;

use foldhash::HashMap;
use inbox_core::uuid::Uuid;
use inbox_core::{Claim, ConsumerGroup, Delivery, Result};
use parking_lot::Mutex;

use super::Records;
use super::predictor::DuplicatePredictor;
use super::sql::batch_of_new_row;
use crate::driver::Pool;
use crate::error::{self, code};
use crate::transaction::{Identity, PostgresTx};

/// In smaller batches, round trips dominate the cost, so a cheaper insert gains little.
const MIN_BATCH_SIZE: usize = 50;

/// A batch of deliveries, with a prediction of which ones are duplicates.
pub(crate) struct OptimisticBatch<'g> {
    predictor: &'g Mutex<DuplicatePredictor>,
    group: &'g ConsumerGroup,
    deliveries: &'g [Delivery],
    /// For each delivery, whether we expect it to be a duplicate.
    is_known: Vec<bool>,
}

impl<'g> OptimisticBatch<'g> {
    pub(crate) fn new(
        predictor: &'g Mutex<DuplicatePredictor>,
        group: &'g ConsumerGroup,
        deliveries: &'g [Delivery],
    ) -> Self {
        let is_known = predictor.lock().recognize(group, deliveries);
        Self {
            predictor,
            group,
            deliveries,
            is_known,
        }
    }

    /// Looks up the records of the expected duplicates and inserts the rest, in one statement. Returns `None`, having
    /// claimed nothing, if the prediction was wrong or the batch doesn't qualify for a plain `INSERT`.
    pub(crate) async fn claim<P: Pool>(&self, records: &Records, tx: &mut PostgresTx<P>) -> Result<Option<Vec<Claim>>> {
        let new: Vec<Delivery> = self.select(self.deliveries, false).copied().collect();
        if new.len() < MIN_BATCH_SIZE || tx.is_used() || !self.predictor.lock().is_reliable(Instant::now()) {
            return Ok(None);
        }
        let known = self.select(self.deliveries, true);
        let known: Vec<Uuid> = known.map(|delivery| delivery.id().as_uuid()).collect();
        let insert = records.insert_query(self.group, &new, |inserts| &inserts.batch_of_new);
        let rows = match tx.rows(insert.bind(known)).await {
            Err(error) if error::has_code::<P::Connection>(&error, code::UNIQUE_VIOLATION) => {
                return self.undo(tx).await;
            }
            rows => rows?,
        };
        let mut inserted = 0_i64;
        let mut found = Vec::new();
        for mut row in rows {
            Identity::remember(tx.parts().1, &mut row)?;
            inserted = row.take(batch_of_new_row::INSERTED)?;
            found.extend(records.read_record(&mut row, batch_of_new_row::RECORD)?);
        }
        // A message that we predicted to be a duplicate has no visible record, perhaps because the transaction that
        // claimed it is still open. Our statement inserts nothing at all in that case, so there is nothing to undo.
        if found.len() + new.len() != self.deliveries.len() {
            return Ok(None);
        }
        if usize::try_from(inserted) != Ok(new.len()) {
            return self.undo(tx).await;
        }
        records.wait_until_durable(tx.conn(), &found).await?;
        let duplicates = found.iter().map(|found| (found.id, Claim::Duplicate(found.processed)));
        let duplicates: HashMap<Uuid, Claim> = duplicates.collect();
        let claim = |delivery: &Delivery| duplicates.get(&delivery.id().as_uuid()).cloned().unwrap_or(Claim::New);
        Ok(Some(self.deliveries.iter().map(claim).collect()))
    }

    async fn undo<P: Pool>(&self, tx: &mut PostgresTx<P>) -> Result<Option<Vec<Claim>>> {
        self.predictor.lock().note_failure(Instant::now());
        tx.start_over().await.map(|()| None)
    }

    /// Tells the predictor whether the messages that it expected to be new really were.
    pub(crate) fn update_predictor(&self, claims: &[Claim]) {
        let mut predictor = self.predictor.lock();
        self.select(claims, false)
            .for_each(|claim| predictor.learn(claim.is_new()));
    }

    fn select<'i, T>(&self, items: &'i [T], is_known: bool) -> impl Iterator<Item = &'i T> {
        let all = items.iter().zip(&self.is_known);
        all.filter_map(move |(item, is_duplicate)| (*is_duplicate == is_known).then_some(item))
    }
}
