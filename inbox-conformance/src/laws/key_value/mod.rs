//! A database for the small trait keeps its rules, and the engine does on it what the other laws cannot demand of every store.

mod faults;
mod handlers;
pub(crate) mod rules;
mod takes;
mod upkeep;

use std::time::Duration;

use inbox_core::Lease;
use inbox_key_value::{KeyValue, KeyValueInbox};

use crate::any_database::{AnyDatabase, Calls};
use crate::consumer::Consumer;
use crate::context::{Check, Context, Problem};
use crate::laws::pending::settle::taken;

type Store = KeyValueInbox<AnyDatabase>;

/// A lease that ends only when a law advances the clock.
const SHORT: Duration = Duration::from_secs(10 * 60);

/// The likely cause of each failure after the rules have passed.
const ENGINE: &str = "a mistake in `inbox-key-value`, unless the database breaks a rule of `KeyValue`";

pub(super) async fn law(cx: &Context) -> Check {
    rules::check(cx).await?;
    let (store, consumer) = (open(cx).await?, cx.consumer("key_value").await?);
    faults::check(cx, &store, &consumer).await?;
    handlers::check(cx, &store, &consumer).await?;
    takes::check(cx, &store, &consumer).await?;
    upkeep::check(cx, &store, &consumer).await
}

async fn open(cx: &Context) -> Check<Store> {
    let store = cx.fixture().key_value().await;
    cx.needs(store.is_some(), "the fixture is no `KeyValueFixture`")?;
    let store = store.ok_or_else(|| Problem::new("a database", "none"))??;
    store.database().setup().await?;
    Ok(store)
}

/// Parks a new message and takes it. No other one may be due.
async fn running(consumer: &Consumer, lease: Duration) -> Check<Lease> {
    taken(consumer, consumer.cx.new_id(), lease).await
}

/// Returns the calls that reach the database during `work`.
async fn calls_of<T>(store: &Store, work: impl Future<Output = Check<T>>) -> Check<Calls> {
    store.database().controls().calls = Calls::default();
    work.await?;
    Ok(std::mem::take(&mut store.database().controls().calls))
}
