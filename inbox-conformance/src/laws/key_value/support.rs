//! Helpers shared by the `key_value` tests.

use std::time::Duration;

use inbox_core::Lease;
use inbox_key_value::{KeyValue, KeyValueInbox};

use crate::any_database::{AnyDatabase, Calls};
use crate::consumer::Consumer;
use crate::context::{Check, Context, Problem};
use crate::laws::pending::settle::park_and_take;

pub(super) type Store = KeyValueInbox<AnyDatabase>;

/// A lease duration that expires only when a test advances the clock.
pub(super) const SHORT: Duration = Duration::from_secs(10 * 60);

/// The hint that a failure report shows for these tests. The database has already passed its own tests by then, so the
/// bug is probably in our code on top of it.
pub(super) const ENGINE_BUG: &str = "a bug in `inbox-key-value`, unless the database breaks a rule of `KeyValue`";

pub(super) async fn open(cx: &Context) -> Check<Store> {
    let store = cx.fixture().key_value().await;
    cx.needs(store.is_some(), "the store is not tested through `KeyValueFixture`")?;
    let store = store.ok_or_else(|| Problem::new("a database", "none"))??;
    store.database().setup().await?;
    Ok(store)
}

/// Queues a new message, dequeues it and returns its lease. No other message may be due.
pub(super) async fn running(consumer: &Consumer, lease: Duration) -> Check<Lease> {
    park_and_take(consumer, consumer.cx.new_id(), lease).await
}

/// Runs `work` and returns the number of database calls that it made, by method.
pub(super) async fn calls_of<T>(store: &Store, work: impl Future<Output = Check<T>>) -> Check<Calls> {
    store.database().controls().calls = Calls::default();
    work.await?;
    Ok(std::mem::take(&mut store.database().controls().calls))
}
