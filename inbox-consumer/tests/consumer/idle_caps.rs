//! Processes whose caps have had room for a long time.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use inbox_consumer::{MemoryBroker, Route, Routes};
use inbox_core::BoxError;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::route_policies::{enqueue, message};
use crate::timers::{MINUTE, SECOND, billing, process};

async fn convert((): (), begun: &Arc<AtomicUsize>) -> Result<(), BoxError> {
    begun.fetch_add(1, Relaxed);
    sleep(50 * SECOND).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn idle_processes_begin_what_a_full_one_has_left_within_a_few_polls() {
    for offset in [0, 7, 19] {
        let inbox = billing();
        let begun = Arc::new(AtomicUsize::new(0));
        let mut processes = JoinSet::new();
        for _ in 0..3 {
            let routes = Routes::new(Arc::clone(&begun)).on_step(Route::subject("videos").concurrency(1), convert);
            let consumer = process(&inbox, &MemoryBroker::new()).concurrency(4);
            processes.spawn(consumer.run_parallel(routes));
            sleep(SECOND / 7).await;
        }
        sleep(MINUTE + offset * SECOND).await;
        enqueue(&inbox, ["1", "2", "3"].map(|text| message("videos", text))).await;
        sleep(3 * SECOND).await;
        assert_eq!(begun.load(Relaxed), 3, "{offset}");
    }
}
