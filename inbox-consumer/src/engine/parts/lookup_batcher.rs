//! [`LookupBatcher`]: lets several workers share one query that checks which message ids are already recorded.
//!
//! On PostgreSQL, such a lookup costs nearly as much as processing a message, even for a single id. We therefore run
//! one lookup at a time. Workers that arrive meanwhile add their ids to the next lookup.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::{MessageId, Result};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::timeout;

/// A worker with more ids than this sends its own query. Waiting to share a query with other workers would cost it more
/// time than the sharing saves.
const MAX_IDS_PER_CALLER: usize = 16;

/// Queries run one at a time, but the next query waits at most this long for the current one. The current query may be
/// stuck on a connection that hangs or that the server refuses.
const QUERY_LOCK_TIMEOUT: Duration = Duration::from_millis(50);

/// After this time, a worker stops waiting for another worker's query and sends its own.
const MAX_SHARED_WAIT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct LookupBatcher {
    /// The next query, to which workers add their ids. A worker never shares a query that is already running, because
    /// that query could miss a recent commit.
    next: Mutex<Arc<Lookup>>,
    query_lock: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Lookup {
    ids: Mutex<Vec<MessageId>>,
    found: OnceCell<Result<Vec<MessageId>>>,
}

impl LookupBatcher {
    /// Returns the subset of `ids` that `query` finds. Cancel safe: if the worker that sends the shared query is
    /// cancelled, another worker sends it again.
    pub(crate) async fn find<F>(
        &self,
        mut ids: Vec<MessageId>,
        query: impl Fn(Vec<MessageId>) -> F,
    ) -> Result<Vec<MessageId>>
    where
        F: Future<Output = Result<Vec<MessageId>>>,
    {
        if ids.len() > MAX_IDS_PER_CALLER {
            return query(ids).await;
        }
        let lookup = self.join(&ids);
        let is_sender = AtomicBool::new(false);
        let run = || {
            is_sender.store(true, Ordering::Relaxed);
            self.send(&lookup, &query)
        };
        let found = {
            let mut shared = pin!(lookup.found.get_or_init(run));
            match timeout(MAX_SHARED_WAIT, &mut shared).await {
                Ok(found) => Some(found),
                Err(_) if is_sender.load(Ordering::Relaxed) => Some(shared.await),
                Err(_) => None,
            }
        };
        let Some(found) = found.cloned().transpose()? else {
            return query(ids).await;
        };
        ids.retain(|id| found.contains(id));
        Ok(ids)
    }

    /// Waits for the previous query, then runs the query for `lookup`.
    async fn send<F: Future>(&self, lookup: &Arc<Lookup>, query: impl Fn(Vec<MessageId>) -> F) -> F::Output {
        let guard = self.query_lock.lock().await;
        let ids = self.close(lookup);
        let mut response = pin!(query(ids));
        if let Ok(found) = timeout(QUERY_LOCK_TIMEOUT, &mut response).await {
            return found;
        }
        drop(guard);
        response.await
    }

    fn join(&self, ids: &[MessageId]) -> Arc<Lookup> {
        let next = self.next.lock();
        next.ids.lock().extend(ids);
        Arc::clone(&next)
    }

    /// Stops further workers from joining `lookup`, and returns its ids.
    fn close(&self, lookup: &Arc<Lookup>) -> Vec<MessageId> {
        let mut next = self.next.lock();
        if Arc::ptr_eq(&next, lookup) {
            *next = Arc::default();
        }
        lookup.ids.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use inbox_core::{Error, ErrorKind};
    use tokio::join;
    use tokio::time::sleep;

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(10);

    #[derive(Default)]
    struct Store {
        batcher: LookupBatcher,
        records: Mutex<Vec<MessageId>>,
        query_sizes: Mutex<Vec<usize>>,
    }

    impl Store {
        async fn has_record(&self, name: &str) -> Result<bool> {
            let found = self.batcher.find(vec![id(name)], |ids| self.query(ids)).await?;
            assert!(found.iter().all(|found| *found == id(name)));
            Ok(!found.is_empty())
        }

        async fn query(&self, mut ids: Vec<MessageId>) -> Result<Vec<MessageId>> {
            self.query_sizes.lock().push(ids.len());
            let fails = ids.contains(&id("fails"));
            ids.retain(|id| self.records.lock().contains(id));
            sleep(ROUND_TRIP).await;
            if fails {
                return Err(Error::new(ErrorKind::Unavailable, "the server is down"));
            }
            Ok(ids)
        }
    }

    fn id(name: &str) -> MessageId {
        MessageId::new(name).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn workers_share_a_lookup_that_starts_after_they_join() {
        let store = Store::default();
        let after_a_commit = async {
            store.records.lock().push(id("a"));
            store.has_record("a").await
        };
        let (before, after, other) = join!(store.has_record("a"), after_a_commit, store.has_record("b"));
        assert_eq!([before, after, other].map(Result::unwrap), [false, true, false]);
        assert_eq!(*store.query_sizes.lock(), [1, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn error_reaches_only_the_workers_of_that_lookup() {
        let store = Store::default();
        let (first, second, third) = join!(store.has_record("a"), store.has_record("b"), store.has_record("fails"));
        assert_eq!([first.is_ok(), second.is_ok(), third.is_ok()], [true, false, false]);
        assert!(!store.has_record("b").await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn hung_lookup_does_not_block_the_next() {
        let store = Store::default();
        let hung = timeout(
            10 * QUERY_LOCK_TIMEOUT,
            store.batcher.find(vec![id("a")], |_| pending()),
        );
        let (hung, next) = join!(hung, timeout(2 * QUERY_LOCK_TIMEOUT, store.has_record("b")));
        assert!(hung.is_err() && next.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn hung_lookup_delays_only_the_next_lookup() {
        let store = Store::default();
        let hung = timeout(
            100 * QUERY_LOCK_TIMEOUT,
            store.batcher.find(vec![id("a")], |_| pending()),
        );
        let later = async {
            store.has_record("b").await.unwrap();
            timeout(2 * ROUND_TRIP, store.has_record("c")).await
        };
        let (hung, later) = join!(hung, later);
        assert!(hung.is_err() && later.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn hung_lookup_blocks_only_its_sender() {
        let store = Store::default();
        store.records.lock().push(id("c"));
        let hung = store.batcher.find(vec![id("b")], |_| pending());
        let (_, hung, other) = join!(
            store.has_record("a"),
            timeout(10 * MAX_SHARED_WAIT, hung),
            timeout(2 * MAX_SHARED_WAIT, store.has_record("c")),
        );
        assert!(hung.is_err() && other.unwrap().unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_query_is_not_sent_again() {
        let store = Store::default();
        let slow = |ids| async {
            let found = store.query(ids).await;
            sleep(2 * MAX_SHARED_WAIT).await;
            found
        };
        assert!(store.batcher.find(vec![id("a")], slow).await.unwrap().is_empty());
        assert_eq!(*store.query_sizes.lock(), [1]);
    }

    #[tokio::test(start_paused = true)]
    async fn lookup_survives_cancellation_of_its_sender() {
        let store = Store::default();
        store.records.lock().push(id("c"));
        let cancelled = timeout(ROUND_TRIP * 3 / 2, store.has_record("b"));
        let (_, cancelled, last) = join!(store.has_record("a"), cancelled, store.has_record("c"));
        assert!(cancelled.is_err() && last.unwrap());
        assert_eq!(*store.query_sizes.lock(), [1, 2, 2]);
    }
}
