//! [`SharedLooks`]: lets several workers ask for records with one query.
//!
//! On PostgreSQL, a look costs nearly as much as a message's own transaction, however few ids it has. So one look runs at a
//! time, and the next has the ids of all workers that have come meanwhile.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use inbox_core::{MessageId, Result};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::timeout;

/// A worker with more ids would lose more by waiting than it saves.
const MOST_SHARED_IDS: usize = 16;

/// A look keeps its turn for this long, because its connection may be silent, or refused by the server.
const PATIENCE: Duration = Duration::from_millis(50);

/// After this time, a worker no longer waits for the query of another, and sends its own.
const LONGEST_SHARED_WAIT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct SharedLooks {
    /// The look that has not begun. A worker never joins a running one, because that may miss a record that is already committed.
    next: Mutex<Arc<Look>>,
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Look {
    ids: Mutex<Vec<MessageId>>,
    found: OnceCell<Result<Vec<MessageId>>>,
}

impl SharedLooks {
    /// Returns those of the `ids` that `query` finds. Cancel safe: another worker then sends the query.
    pub(crate) async fn find<F>(
        &self,
        mut ids: Vec<MessageId>,
        query: impl Fn(Vec<MessageId>) -> F,
    ) -> Result<Vec<MessageId>>
    where
        F: Future<Output = Result<Vec<MessageId>>>,
    {
        if ids.len() > MOST_SHARED_IDS {
            return query(ids).await;
        }
        let look = self.join(&ids);
        let is_sender = AtomicBool::new(false);
        let run = || {
            is_sender.store(true, Ordering::Relaxed);
            self.send(&look, &query)
        };
        let found = {
            let mut shared = pin!(look.found.get_or_init(run));
            match timeout(LONGEST_SHARED_WAIT, &mut shared).await {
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

    /// Runs the query when it is the look's turn.
    async fn send<F: Future>(&self, look: &Arc<Look>, query: impl Fn(Vec<MessageId>) -> F) -> F::Output {
        let turn = self.turn.lock().await;
        let ids = self.close(look);
        let mut answer = pin!(query(ids));
        if let Ok(found) = timeout(PATIENCE, &mut answer).await {
            return found;
        }
        drop(turn);
        answer.await
    }

    fn join(&self, ids: &[MessageId]) -> Arc<Look> {
        let next = self.next.lock();
        next.ids.lock().extend(ids);
        Arc::clone(&next)
    }

    /// Lets no further worker join the look, and returns its ids.
    fn close(&self, look: &Arc<Look>) -> Vec<MessageId> {
        let mut next = self.next.lock();
        if Arc::ptr_eq(&next, look) {
            *next = Arc::default();
        }
        look.ids.lock().clone()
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
        looks: SharedLooks,
        records: Mutex<Vec<MessageId>>,
        sizes_of_queries: Mutex<Vec<usize>>,
    }

    impl Store {
        async fn has_record(&self, name: &str) -> Result<bool> {
            let found = self.looks.find(vec![id(name)], |ids| self.query(ids)).await?;
            assert!(found.iter().all(|found| *found == id(name)));
            Ok(!found.is_empty())
        }

        async fn query(&self, mut ids: Vec<MessageId>) -> Result<Vec<MessageId>> {
            self.sizes_of_queries.lock().push(ids.len());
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
    async fn workers_share_a_look_that_begins_after_they_have_asked() {
        let store = Store::default();
        let after_a_commit = async {
            store.records.lock().push(id("a"));
            store.has_record("a").await
        };
        let (before, after, other) = join!(store.has_record("a"), after_a_commit, store.has_record("b"));
        assert_eq!([before, after, other].map(Result::unwrap), [false, true, false]);
        assert_eq!(*store.sizes_of_queries.lock(), [1, 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn error_reaches_all_workers_of_its_look_and_no_later_one() {
        let store = Store::default();
        let (first, second, third) = join!(store.has_record("a"), store.has_record("b"), store.has_record("fails"));
        assert_eq!([first.is_ok(), second.is_ok(), third.is_ok()], [true, false, false]);
        assert!(!store.has_record("b").await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_look_does_not_hold_up_the_next() {
        let store = Store::default();
        let silent = timeout(10 * PATIENCE, store.looks.find(vec![id("a")], |_| pending()));
        let (silent, next) = join!(silent, timeout(2 * PATIENCE, store.has_record("b")));
        assert!(silent.is_err() && next.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_look_delays_only_the_first_of_the_later_ones() {
        let store = Store::default();
        let silent = timeout(100 * PATIENCE, store.looks.find(vec![id("a")], |_| pending()));
        let later = async {
            store.has_record("b").await.unwrap();
            timeout(2 * ROUND_TRIP, store.has_record("c")).await
        };
        let (silent, later) = join!(silent, later);
        assert!(silent.is_err() && later.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_look_keeps_only_the_worker_that_has_sent_it() {
        let store = Store::default();
        store.records.lock().push(id("c"));
        let silent = store.looks.find(vec![id("b")], |_| pending());
        let (_, silent, other) = join!(
            store.has_record("a"),
            timeout(10 * LONGEST_SHARED_WAIT, silent),
            timeout(2 * LONGEST_SHARED_WAIT, store.has_record("c")),
        );
        assert!(silent.is_err() && other.unwrap().unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_query_is_not_sent_again() {
        let store = Store::default();
        let slow = |ids| async {
            let found = store.query(ids).await;
            sleep(2 * LONGEST_SHARED_WAIT).await;
            found
        };
        assert!(store.looks.find(vec![id("a")], slow).await.unwrap().is_empty());
        assert_eq!(*store.sizes_of_queries.lock(), [1]);
    }

    #[tokio::test(start_paused = true)]
    async fn look_continues_without_the_worker_that_has_sent_it() {
        let store = Store::default();
        store.records.lock().push(id("c"));
        let cancelled = timeout(ROUND_TRIP * 3 / 2, store.has_record("b"));
        let (_, cancelled, last) = join!(store.has_record("a"), cancelled, store.has_record("c"));
        assert!(cancelled.is_err() && last.unwrap());
        assert_eq!(*store.sizes_of_queries.lock(), [1, 2, 2]);
    }
}
