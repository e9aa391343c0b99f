//! Claims messages with `INSERT .. ON CONFLICT DO NOTHING`, in the same transaction as the handler's changes.

use std::time::Duration;

use inbox_core::uuid::Uuid;
use inbox_core::{
    Checkpoints, Claim, ClaimIn, ConsumerGroup, Delivery, InFlight, InboxStore, Key, Result, Transactions, async_trait,
};

use crate::connection::{one, rows};
use crate::driver::{Connection, Pool, Query, Transaction};
use crate::error;
use crate::identity::Identity;
use crate::optimistic::Guess;
use crate::sql::{Inserts, fingerprint};
use crate::store::PostgresInbox;
use crate::tx::PostgresTx;

/// The maximum number of attempts per claim. An attempt fails if a purge deletes the existing record before the claim
/// can read it.
pub(crate) const ATTEMPTS: usize = 3;

/// Who began the transaction in which messages are claimed.
enum Owner<'a> {
    Application,
    /// The store, which needs the transaction's identity to end it.
    Store(&'a mut Option<Identity>),
}

/// The messages of a batch that had no record.
enum Inserted {
    All,
    Only(Vec<Uuid>),
}

/// Claims messages of one group in one transaction.
struct Claimer<'a, P, C> {
    store: &'a PostgresInbox<P>,
    conn: &'a mut C,
    owner: Owner<'a>,
    group: &'a ConsumerGroup,
}

impl<'a, P: Pool> Claimer<'a, P, P::Connection> {
    fn of_store(store: &'a PostgresInbox<P>, tx: &'a mut PostgresTx<P>, group: &'a ConsumerGroup) -> Self {
        let (conn, identity) = tx.parts();
        Self {
            store,
            conn,
            owner: Owner::Store(identity),
            group,
        }
    }
}

impl<'a, P: Pool, C: Connection> Claimer<'a, P, C> {
    const fn of_application(store: &'a PostgresInbox<P>, conn: &'a mut C, group: &'a ConsumerGroup) -> Self {
        Self {
            store,
            conn,
            owner: Owner::Application,
            group,
        }
    }

    async fn claim(&mut self, delivery: Delivery) -> Result<Claim> {
        for _ in 0..ATTEMPTS {
            if self.insert(delivery).await? {
                return Ok(Claim::New);
            }
            let ids = vec![delivery.id().as_uuid()];
            if let Some(found) = self.store.find_durable(self.conn, self.group, ids).await?.pop() {
                return Ok(Claim::Duplicate(found.processed));
            }
        }
        Err(error::record_missing(&self.store.sql.names.table))
    }

    /// Inserts a record, and returns `false` if it exists already.
    async fn insert(&mut self, delivery: Delivery) -> Result<bool> {
        let inserts = match delivery.fingerprint() {
            None => &self.store.sql.claim.plain,
            Some(_) => &self.store.sql.claim.with_fingerprint,
        };
        let query = |sql| {
            let mut query = self
                .store
                .query(sql)
                .bind(self.group.as_str())
                .bind(delivery.id().as_uuid());
            query.arguments.extend(fingerprint(delivery).map(Into::into));
            query
        };
        match &mut self.owner {
            Owner::Application => {
                let inserted = self.conn.execute(query(&inserts.one)).await;
                Ok(inserted.map_err(error::of_statement::<C>)? == 1)
            }
            Owner::Store(identity) => match rows(self.conn, query(&inserts.one_with_identity)).await?.pop() {
                Some(mut row) => Identity::remember(identity, &mut row).map(|()| true),
                None => Ok(false),
            },
        }
    }

    async fn claim_batch(&mut self, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        let mut claims: Vec<Option<Claim>> = vec![None; deliveries.len()];
        let position = |id: Uuid| deliveries.binary_search_by_key(&id, |delivery| delivery.id().as_uuid());
        for _ in 0..ATTEMPTS {
            let open = deliveries.iter().zip(&claims).filter(|(_, claim)| claim.is_none());
            let open: Vec<Delivery> = open.map(|(delivery, _)| *delivery).collect();
            if open.is_empty() {
                break;
            }
            let Inserted::Only(new) = self.insert_batch(&open).await? else {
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
                for found in self.store.find_durable(self.conn, self.group, others).await? {
                    if let Ok(position) = position(found.id) {
                        claims[position] = Some(Claim::Duplicate(found.processed));
                    }
                }
            }
        }
        let claims: Option<Vec<Claim>> = claims.into_iter().collect();
        claims.ok_or_else(|| error::record_missing(&self.store.sql.names.table))
    }

    /// Inserts the records that do not exist yet.
    async fn insert_batch(&mut self, deliveries: &[Delivery]) -> Result<Inserted> {
        let insert = self
            .store
            .insert_query(self.group, deliveries, |inserts| &inserts.batch);
        let mut row = one(rows(self.conn, insert).await?)?;
        if let Owner::Store(identity) = &mut self.owner {
            Identity::remember(identity, &mut row)?;
        }
        if usize::try_from(row.take::<i64>(3)?) == Ok(deliveries.len()) {
            return Ok(Inserted::All);
        }
        row.take(4).map(Inserted::Only)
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
        self.conn.run(&sql).await.map_err(error::of_statement::<C>)
    }

    /// Releases the savepoint, and restores the lock timeout. If the claim failed because of the lock timeout, rolls
    /// back to the savepoint and returns `None`.
    async fn leave_savepoint<T>(&mut self, claim: Result<T>) -> Result<Option<T>> {
        let (claim, sql) = match claim {
            Ok(claim) => (
                Some(claim),
                "SELECT set_config('lock_timeout', current_setting('inbox.lock_timeout'), true); \
                 RELEASE SAVEPOINT inbox_claim",
            ),
            Err(error) if error::is_lock_timeout::<C>(&error) => {
                (None, "ROLLBACK TO SAVEPOINT inbox_claim; RELEASE SAVEPOINT inbox_claim")
            }
            Err(error) => return Err(error),
        };
        self.conn.run(sql).await.map_err(error::of_statement::<C>)?;
        Ok(claim)
    }

    /// Like [`claim`](Self::claim), but follows the store's wait policy.
    async fn claim_by_policy(&mut self, delivery: Delivery) -> Result<Claim> {
        match self.store.in_flight_after {
            None => self.claim(delivery).await,
            Some(timeout) => self.claim_within(delivery, timeout).await,
        }
    }

    async fn claim_within(&mut self, delivery: Delivery, timeout: Duration) -> Result<Claim> {
        self.enter_savepoint(timeout).await?;
        let claim = self.claim(delivery).await;
        let claim = self.leave_savepoint(claim).await?;
        Ok(claim.unwrap_or(Claim::InFlight(InFlight::new())))
    }

    /// Like [`claim_batch`](Self::claim_batch), but follows the store's wait policy.
    async fn claim_batch_by_policy(&mut self, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        let Some(timeout) = self.store.in_flight_after else {
            return self.claim_batch(deliveries).await;
        };
        self.enter_savepoint(timeout).await?;
        let claims = self.claim_batch(deliveries).await;
        if let Some(claims) = self.leave_savepoint(claims).await? {
            return Ok(claims);
        }
        // At least one message is in flight. Find out which by claiming them one by one.
        let mut claims = Vec::with_capacity(deliveries.len());
        for &delivery in deliveries {
            claims.push(self.claim_within(delivery, Duration::ZERO).await?);
        }
        Ok(claims)
    }
}

impl<P: Pool> PostgresInbox<P> {
    /// Binds a batch to one of the statements that insert records.
    pub(crate) fn insert_query<'g>(
        &self,
        group: &'g ConsumerGroup,
        deliveries: &[Delivery],
        choose: fn(&Inserts) -> &str,
    ) -> Query<'g> {
        let ids: Vec<Uuid> = deliveries.iter().map(|delivery| delivery.id().as_uuid()).collect();
        let query = |inserts| self.on_records(choose(inserts), group).bind(ids);
        if deliveries.iter().all(|delivery| delivery.fingerprint().is_none()) {
            return query(&self.sql.claim.plain);
        }
        let fingerprints = deliveries
            .iter()
            .map(|delivery| fingerprint(*delivery).unwrap_or_default());
        query(&self.sql.claim.with_fingerprint).bind(fingerprints.collect::<Vec<Uuid>>())
    }

    async fn claim_batch_in_own(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        let (Some(forecast), None) = (&self.shared.forecast, self.in_flight_after) else {
            return Claimer::of_store(self, tx, group)
                .claim_batch_by_policy(deliveries)
                .await;
        };
        let guess = Guess::new(forecast, group, deliveries);
        let claims = match guess.claim(self, tx).await? {
            Some(claims) => claims,
            None => Claimer::of_store(self, tx, group).claim_batch(deliveries).await?,
        };
        guess.compare_with(&claims);
        Ok(claims)
    }
}

#[async_trait]
impl<P: Pool> InboxStore for PostgresInbox<P> {
    type Tx = PostgresTx<P>;

    /// Takes one round trip for a new message, and two for a duplicate.
    async fn try_claim(&self, tx: &mut PostgresTx<P>, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        let claim = Claimer::of_store(self, tx, group).claim_by_policy(delivery).await;
        let claim = tx.close_if_broken(claim)?;
        tx.add_messages(claim.is_new().into()).await?;
        Ok(claim)
    }

    /// Takes one round trip if all messages are new, and usually two otherwise. One more guards the batch against a
    /// handler's `COMMIT`.
    async fn try_claim_batch(
        &self,
        tx: &mut PostgresTx<P>,
        group: &ConsumerGroup,
        deliveries: &[Delivery],
    ) -> Result<Vec<Claim>> {
        let claims = self.claim_batch_in_own(tx, group, deliveries).await;
        let claims = tx.close_if_broken(claims)?;
        tx.add_messages(claims.iter().filter(|claim| claim.is_new()).count())
            .await?;
        Ok(claims)
    }

    async fn write_answer(&self, tx: &mut PostgresTx<P>, key: &Key, answer: &[u8]) -> Result<()> {
        let written = tx
            .conn()
            .query(self.keyed(&self.sql.claim.write_answer, key).bind(answer))
            .await;
        let written = written.map_err(|error| error::of_answer::<P::Connection>(error, &self.sql.names.table));
        for mut row in tx.close_if_broken(written)? {
            self.shared.records_size.set(row.take(0)?);
        }
        Ok(())
    }

    async fn find_answer(&self, key: &Key) -> Result<Option<Vec<u8>>> {
        let mut tx = self.begin_read_committed().await?;
        let answer = self.find_durable_answer(tx.conn(), key).await?;
        self.rollback(tx).await?;
        Ok(answer)
    }

    fn checkpoints(&self) -> Option<&dyn Checkpoints> {
        Some(self)
    }
}

/// Claims messages in a transaction that you began with your database driver. If this is a savepoint, write the effects
/// in the same savepoint.
///
/// If one of your statements fails, do not commit: PostgreSQL rolls back the transaction, but the driver's commit still
/// returns `Ok`. The store's own transactions detect this.
#[async_trait]
impl<P: Pool, T: Transaction> ClaimIn<T> for PostgresInbox<P> {
    async fn claim_in(&self, tx: &mut T, group: &ConsumerGroup, delivery: Delivery) -> Result<Claim> {
        Claimer::of_application(self, tx, group).claim_by_policy(delivery).await
    }

    async fn claim_batch_in(&self, tx: &mut T, group: &ConsumerGroup, deliveries: &[Delivery]) -> Result<Vec<Claim>> {
        Claimer::of_application(self, tx, group)
            .claim_batch_by_policy(deliveries)
            .await
    }
}
