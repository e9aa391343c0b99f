//! What it costs to pass over messages that cannot run yet. The benchmark `flood` has the times on real stores.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use inbox_consumer::{Consumer, Route, Routes};
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{BoxError, Inbox, Message, Result};
use tokio::time::sleep;

use crate::route_policies::{WAIT, enqueue, message};
use crate::store::{Tx, handle};
use crate::timers::{SECOND, billing, effects};

/// Counts the requests, of which each takes a millisecond.
#[derive(Clone, Default)]
pub(crate) struct Requests(pub(crate) Arc<AtomicUsize>);

impl<S: Sync> Hook<S> for Requests {
    async fn around<T: Send>(&self, _: &S, _: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        self.0.fetch_add(1, Relaxed);
        sleep(SECOND / 1_000).await;
        work.await
    }
}

async fn slow(_: String) -> Result<(), BoxError> {
    sleep(10 * SECOND).await;
    Ok(())
}

pub(crate) async fn write(tx: &mut Tx, message: Message) -> Result<(), BoxError> {
    handle(tx, &message).await
}

#[tokio::test(start_paused = true)]
async fn flood_is_passed_over_a_page_at_a_time() {
    let flood = Route::subject("flood");
    for route in [
        flood.clone().concurrency(2),
        flood.rate_limit(1, SECOND),
        Route::subject("another"),
    ] {
        for is_leased in [false, true] {
            let (inbox, requests) = (billing(), Requests::default());
            enqueue(&inbox, (0..1_500).map(|number| message("flood", &number.to_string()))).await;
            enqueue(&inbox, [message("fast", "fast")]).await;
            let (store, hook) = (inbox.store().clone(), requests.clone());
            let consumer = Consumer::from_store(Inbox::new(Hooked { store, hook }, "billing").unwrap());
            let routes = Routes::new(()).on_step(route.clone(), slow).on("fast", write);
            let routes = if is_leased { routes.leased(30 * SECOND) } else { routes };
            tokio::select! {
                ended = consumer.concurrency(6).run_parallel(routes) => panic!("{ended:?}"),
                () = WAIT.until("the fast effect", || effects(&inbox) == ["fast"]) => {}
            }
            let requests = requests.0.load(Relaxed);
            assert!(requests <= 150, "{route:?}: {requests}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_messages_at_the_end_of_a_flood_are_left_to_other_processes() {
    let inbox = billing();
    for subject in ["flood", "slow"] {
        enqueue(&inbox, (0..600).map(|number| message(subject, &number.to_string()))).await;
    }
    let routes = Routes::new(()).on_step(Route::subject("flood").concurrency(1), slow);
    let consumer = Consumer::from_store(inbox.clone()).concurrency(4);
    let run = consumer
        .until(sleep(5 * SECOND))
        .run_parallel(routes.on_step("slow", slow));
    let look = async {
        sleep(3 * SECOND).await;
        // One for each worker.
        assert_eq!(inbox.count_pending().await.unwrap().running, 4);
    };
    tokio::join!(run, look).0.unwrap();
}
