//! Publishes the events that `--emit` has put in the outboxes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use inbox::{Outbox, Pending, Publisher, Transactions};
use tokio::sync::watch;

use super::dead_letters;
use super::stop::interrupted;
use crate::Result;

/// Runs a relay per outbox during `work`, and then until the broker has confirmed all events.
pub(super) async fn relay_during<S: Transactions + Pending, T>(
    work: impl Future<Output = Result<T>>,
    outboxes: &[Outbox<S>],
    publisher: Arc<dyn Publisher>,
) -> Result<T> {
    let (stop, stopped) = watch::channel(());
    let relays = try_join_all(outboxes.iter().map(|outbox| {
        let mut stopped = stopped.clone();
        outbox
            .relay(Arc::clone(&publisher))
            // Short, so that the next run continues soon after a crash.
            .lease(Duration::from_secs(5))
            .until(async move { stopped.changed().await.unwrap_or_default() })
            .run()
    }));
    let work = async {
        let result = work.await?;
        tokio::select! {
            drained = try_join_all(outboxes.iter().map(Outbox::drained)) => drained?,
            () = interrupted() => return Err("some events are not confirmed; the next run publishes them".into()),
        };
        stop.send_replace(());
        Result::<T>::Ok(result)
    };
    let (counts, result) = tokio::try_join!(async { Ok(relays.await?) }, work)?;
    println!(
        "{} events emitted",
        counts.iter().map(|counts| counts.processed).sum::<u64>()
    );
    match dead_letters::print(outboxes.iter().map(Outbox::inbox)).await? {
        0 => Ok(result),
        count => Err(format!("the broker has rejected {count} events; --retry publishes them again").into()),
    }
}
