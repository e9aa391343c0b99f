//! What differs between sqlx and tokio-postgres.

use std::ops::Range;

use inbox::postgres::sqlx::{self, PgPool};
use inbox::postgres::{Builder, PostgresInbox, PostgresTx, deadpool_postgres, driver, tokio_postgres};
use inbox::{EnqueueIn, Enqueued, NewMessage};

use crate::measure::now;
use crate::{Billing, Order, Result};

pub(crate) const MANY: &str = "INSERT INTO effects (n) SELECT unnest($1::bigint[])";

/// As many as `PostgresInbox::connect` opens.
const CONNECTIONS: usize = 20;

pub(crate) trait Driver: driver::Pool + Clone {
    async fn open(url: &str) -> Result<Self>;
    /// Returns a builder whose store gets wake-ups.
    fn store(self, url: &str) -> Result<Builder<Self>>;
    /// Enqueues in one transaction of the driver. Returns the time just before the commit.
    fn enqueue(&self, inbox: &Billing<Self>, numbers: Range<u32>) -> impl Future<Output = Result<u128>> + Send;
    fn one(tx: &mut PostgresTx<Self>, sql: &'static str, n: i64) -> impl Future<Output = Result> + Send;
    fn many(tx: &mut PostgresTx<Self>, numbers: Vec<i64>) -> impl Future<Output = Result> + Send;
}

/// Does without `NewMessage::json`, because the peers store no header either.
pub(crate) fn order(n: u32) -> NewMessage {
    NewMessage::new(format!("order-{n}"), serde_json::to_vec(&Order { n }).unwrap()).unwrap()
}

pub(crate) fn event(n: u32) -> NewMessage {
    order(n).subject("orders")
}

/// Returns the time at its end.
async fn enqueue_in<P: Driver, T: Send>(inbox: &Billing<P>, tx: &mut T, numbers: Range<u32>) -> Result<u128>
where
    PostgresInbox<P>: EnqueueIn<T>,
{
    if numbers.len() == 1 {
        assert_eq!(inbox.enqueue(tx, order(numbers.start)).await?, Enqueued::New);
    } else {
        let answers = inbox.enqueue_batch(tx, numbers.map(order).collect::<Vec<_>>()).await?;
        assert!(!answers.contains(&Enqueued::Duplicate));
    }
    Ok(now())
}

impl Driver for PgPool {
    async fn open(url: &str) -> Result<Self> {
        Ok(PostgresInbox::connect(url).await?.pool().clone())
    }

    fn store(self, _: &str) -> Result<Builder<Self>> {
        Ok(PostgresInbox::builder(self))
    }

    async fn enqueue(&self, inbox: &Billing<Self>, numbers: Range<u32>) -> Result<u128> {
        let mut tx = self.begin().await?;
        let time = enqueue_in(inbox, &mut tx, numbers).await?;
        tx.commit().await?;
        Ok(time)
    }

    async fn one(tx: &mut PostgresTx<Self>, sql: &'static str, n: i64) -> Result {
        sqlx::query(sql).bind(n).execute(&mut **tx).await?;
        Ok(())
    }

    async fn many(tx: &mut PostgresTx<Self>, numbers: Vec<i64>) -> Result {
        sqlx::query(MANY).bind(numbers).execute(&mut **tx).await?;
        Ok(())
    }
}

impl Driver for deadpool_postgres::Pool {
    async fn open(url: &str) -> Result<Self> {
        let manager = deadpool_postgres::Manager::new(url.parse()?, tokio_postgres::NoTls);
        Ok(Self::builder(manager).max_size(CONNECTIONS).build()?)
    }

    fn store(self, url: &str) -> Result<Builder<Self>> {
        Ok(PostgresInbox::builder(self).listen_with(url.parse()?, tokio_postgres::NoTls))
    }

    async fn enqueue(&self, inbox: &Billing<Self>, numbers: Range<u32>) -> Result<u128> {
        let mut client = self.get().await?;
        let mut tx = client.transaction().await?;
        let time = enqueue_in(inbox, &mut tx, numbers).await?;
        tx.commit().await?;
        Ok(time)
    }

    async fn one(tx: &mut PostgresTx<Self>, sql: &'static str, n: i64) -> Result {
        tx.execute(&tx.prepare_cached(sql).await?, &[&n]).await?;
        Ok(())
    }

    async fn many(tx: &mut PostgresTx<Self>, numbers: Vec<i64>) -> Result {
        tx.execute(&tx.prepare_cached(MANY).await?, &[&numbers]).await?;
        Ok(())
    }
}
