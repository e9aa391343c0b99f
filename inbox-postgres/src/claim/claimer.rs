//! Claims messages with `INSERT .. ON CONFLICT DO NOTHING`, in the same transaction as the handler's changes.

use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{Claim, ConsumerGroup, Delivery, InFlight, Result};

use super::Records;
use super::sql::{batch_row, fingerprint};
use crate::connection::{run_statements, single_row};
use crate::driver::{Connection, Query};
use crate::error::{self, code};
use crate::transaction::Identity;

/// The maximum number of attempts per claim. A claim inserts a record, and on a conflict reads the existing record. If
/// a purge deletes that record between the two statements, the claim has to start over.
pub(crate) const MAX_ATTEMPTS: usize = 3;

/// Which side began the transaction in which messages are claimed.
pub(crate) enum Owner<'a> {
    Application,
    /// The store began the transaction. The claim fills in the [`Identity`] (the transaction id and backend PID), which
    /// the store needs when it commits or rolls back.
    Store(&'a mut Option<Identity>),
}

/// Which messages of a batch were new, and therefore had their records inserted.
enum Inserted {
    All,
    Only(Vec<Uuid>),
}

/// Claims messages of one group in one transaction.
pub(crate) struct Claimer<'a, C> {
    records: &'a Records,
    conn: &'a mut C,
    owner: Owner<'a>,
    group: &'a ConsumerGroup,
}

impl<'a, C: Connection> Claimer<'a, C> {
    pub(crate) const fn new(records: &'a Records, conn: &'a mut C, owner: Owner<'a>, group: &'a ConsumerGroup) -> Self {
        Self {
            records,
            conn,
            owner,
            group,
        }
    }

    async fn claim(&mut self, delivery: Delivery) -> Result<Claim> {
        for _ in 0..MAX_ATTEMPTS {
            if self.insert(delivery).await? {
                return Ok(Claim::New);
            }
            let find = self.records.by_ids(self.group, vec![delivery.id().as_uuid()]);
            if let Some(found) = self.records.find_durable(self.conn, find).await?.pop() {
                return Ok(Claim::Duplicate(found.processed));
            }
        }
        Err(error::record_missing(&self.records.sql.table))
    }

    /// Inserts a record, and returns `false` if it exists already.
    async fn insert(&mut self, delivery: Delivery) -> Result<bool> {
        let inserts = match delivery.fingerprint() {
            None => &self.records.sql.plain,
            Some(_) => &self.records.sql.with_fingerprint,
        };
        let query = |sql| {
            let query = Query::new(sql, self.records.prepared);
            let mut query = query.bind(self.group.as_str()).bind(delivery.id().as_uuid());
            query.arguments.extend(fingerprint(delivery).map(Into::into));
            query
        };
        match &mut self.owner {
            Owner::Application => {
                let inserted = self.conn.execute(query(&inserts.one)).await;
                Ok(inserted.map_err(error::from_claim::<C>)? == 1)
            }
            Owner::Store(identity) => {
                let inserted = self.conn.query(query(&inserts.one_with_identity)).await;
                match inserted.map_err(error::from_claim::<C>)?.pop() {
                    Some(mut row) => Identity::remember(identity, &mut row).map(|()| true),
                    None => Ok(false),
                }
            }
        }
    }

    async fn claim_batch(&mut self, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        let mut claims: Vec<Option<Claim>> = vec![None; deliveries.len()];
        let position = |id: Uuid| deliveries.binary_search_by_key(&id, |delivery| delivery.id().as_uuid());
        for _ in 0..MAX_ATTEMPTS {
            let unresolved = deliveries.iter().zip(&claims).filter(|(_, claim)| claim.is_none());
            let unresolved: Vec<Delivery> = unresolved.map(|(delivery, _)| *delivery).collect();
            if unresolved.is_empty() {
                break;
            }
            let Inserted::Only(new) = self.insert_batch(&unresolved).await? else {
                return Ok(claims.into_iter().map(|claim| claim.unwrap_or(Claim::New)).collect());
            };
            for id in new {
                if let Ok(position) = position(id) {
                    claims[position] = Some(Claim::New);
                }
            }
            let others = deliveries.iter().zip(&claims).filter(|(_, claim)| claim.is_none());
            let others: Vec<Uuid> = others.map(|(delivery, _)| delivery.id().as_uuid()).collect();
            if !others.is_empty() {
                let find = self.records.by_ids(self.group, others);
                for found in self.records.find_durable(self.conn, find).await? {
                    if let Ok(position) = position(found.id) {
                        claims[position] = Some(Claim::Duplicate(found.processed));
                    }
                }
            }
        }
        let claims: Option<Vec<Claim>> = claims.into_iter().collect();
        claims.ok_or_else(|| error::record_missing(&self.records.sql.table))
    }

    /// Inserts the records that do not exist yet.
    async fn insert_batch(&mut self, deliveries: &[Delivery]) -> Result<Inserted> {
        let insert = self.records.insert_query(self.group, deliveries, |sql| &sql.batch);
        let mut row = single_row(self.conn.query(insert).await.map_err(error::from_claim::<C>)?)?;
        if let Owner::Store(identity) = &mut self.owner {
            Identity::remember(identity, &mut row)?;
        }
        if usize::try_from(row.take::<i64>(batch_row::INSERTED)?) == Ok(deliveries.len()) {
            return Ok(Inserted::All);
        }
        row.take(batch_row::NEW_IDS).map(Inserted::Only)
    }

    /// Sets a savepoint and a lock timeout for the next claim.
    ///
    /// PostgreSQL has no `ON CONFLICT` that does not wait for locks. A lock timeout is an error, and without a
    /// savepoint it would abort the whole transaction.
    async fn enter_savepoint(&mut self, timeout: Duration) -> Result<()> {
        let timeout = timeout.as_millis().clamp(1, i32::MAX as u128);
        let sql = format!(
            "SAVEPOINT inbox_claim; SELECT set_config('inbox.lock_timeout', current_setting('lock_timeout'), true); \
             SET LOCAL lock_timeout = {timeout}"
        );
        run_statements(self.conn, &sql).await
    }

    /// Releases the savepoint and restores the previous lock timeout. If the claim hit the lock timeout, rolls back to
    /// the savepoint instead and returns `None`.
    async fn leave_savepoint<T>(&mut self, claim: Result<T>) -> Result<Option<T>> {
        let (claim, sql) = match claim {
            Ok(claim) => (
                Some(claim),
                "SELECT set_config('lock_timeout', current_setting('inbox.lock_timeout'), true); \
                 RELEASE SAVEPOINT inbox_claim",
            ),
            Err(error) if error::has_code::<C>(&error, code::LOCK_NOT_AVAILABLE) => {
                (None, "ROLLBACK TO SAVEPOINT inbox_claim; RELEASE SAVEPOINT inbox_claim")
            }
            Err(error) => return Err(error),
        };
        run_statements(self.conn, sql).await?;
        Ok(claim)
    }

    /// Like [`claim`](Self::claim), but follows the store's wait policy.
    pub(crate) async fn claim_by_policy(&mut self, delivery: Delivery) -> Result<Claim> {
        let claim = match self.records.in_flight_after {
            None => self.claim(delivery).await,
            Some(timeout) => self.claim_within(delivery, timeout).await,
        };
        self.track_result(&[delivery], claim)
    }

    fn track_result<T>(&self, deliveries: &[Delivery], claimed: Result<T>) -> Result<T> {
        let ids = deliveries.iter().map(Delivery::id);
        self.records.violations.track_result::<C, T>(self.group, ids, claimed)
    }

    async fn claim_within(&mut self, delivery: Delivery, timeout: Duration) -> Result<Claim> {
        self.enter_savepoint(timeout).await?;
        let claim = self.claim(delivery).await;
        let claim = self.leave_savepoint(claim).await?;
        Ok(claim.unwrap_or(Claim::InFlight(InFlight::new())))
    }

    /// Like [`claim_batch`](Self::claim_batch), but follows the store's wait policy.
    pub(crate) async fn claim_batch_by_policy(&mut self, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        let claims = match self.records.in_flight_after {
            None => self.claim_batch(deliveries).await,
            Some(timeout) => self.claim_batch_within(deliveries, timeout).await,
        };
        self.track_result(deliveries, claims)
    }

    async fn claim_batch_within(&mut self, deliveries: &[Delivery], timeout: Duration) -> Result<Vec<Claim>> {
        self.enter_savepoint(timeout).await?;
        let claims = self.claim_batch(deliveries).await;
        if let Some(claims) = self.leave_savepoint(claims).await? {
            return Ok(claims);
        }
        // Another open transaction has claimed at least one of the messages. Claim them one by one to find out which.
        let mut claims = Vec::with_capacity(deliveries.len());
        for &delivery in deliveries {
            claims.push(self.claim_within(delivery, Duration::ZERO).await?);
        }
        Ok(claims)
    }
}
