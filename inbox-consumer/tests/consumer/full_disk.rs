//! A store that answers, but has no space for effects. `tests/system/full_disk.rs` has the errors of real servers.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use inbox_consumer::{MemoryBroker, Routes, Status};
use inbox_core::{BoxError, Error, Message, MessageId};
use inbox_test_support::warnings;
use tokio::time::{Instant, sleep};

use crate::store::{Tx, handle};
use crate::timers::{MINUTE, SECOND, billing, effects, process};

struct Disk {
    full_until: Instant,
    steps: Arc<AtomicUsize>,
}

async fn step(text: String, disk: &Disk) -> Result<String, BoxError> {
    disk.steps.fetch_add(1, Relaxed);
    Ok(text)
}

async fn write(tx: &mut Tx, text: String, disk: &Disk, message: &Message) -> Result<(), BoxError> {
    if Instant::now() < disk.full_until || text == "huge" {
        return Err(Error::transient(io::Error::from(io::ErrorKind::StorageFull)).into());
    }
    handle(tx, message).await
}

fn routes(disk: Disk, has_step: bool) -> Routes<Tx, Disk> {
    if has_step {
        Routes::new(disk).on_prepared(">", step, write).leased(MINUTE)
    } else {
        Routes::new(disk).on(">", write)
    }
}

#[tokio::test(start_paused = true)]
async fn ten_minutes_use_no_attempt_repeat_no_step_and_are_reported() {
    for (has_step, batch) in [(false, 1), (false, 8), (true, 1)] {
        let (inbox, broker, steps) = (billing(), MemoryBroker::new(), Arc::default());
        for number in 0..20 {
            broker.publish("orders", &number.to_string(), "");
        }
        let disk = Disk {
            full_until: Instant::now() + 10 * MINUTE,
            steps: Arc::clone(&steps),
        };
        let consumer = process(&inbox, &broker).attempts(1).batch(batch);
        let status = consumer.status();
        let watch = async move {
            for _ in 0..59 {
                sleep(10 * SECOND).await;
                assert_eq!(status.get(), Status::StoreUnavailable);
            }
            sleep(30 * SECOND).await;
            assert_eq!(status.get(), Status::Working);
        };
        let run = async {
            let counts = consumer
                .until(watch)
                .run_parallel(routes(disk, has_step))
                .await
                .unwrap();
            assert_eq!((counts.processed, counts.failed), (20, 0));
        };
        assert!((15..=21).contains(&warnings("code=store_full*", run).await.len()));
        assert_eq!(steps.load(Relaxed), if has_step { 20 } else { 0 });
    }
}

#[tokio::test(start_paused = true)]
async fn message_that_fills_the_disk_by_itself_stops_no_other() {
    for has_step in [false, true] {
        let (inbox, broker) = (billing(), MemoryBroker::new());
        broker.publish("orders", "huge", "huge");
        let disk = Disk {
            full_until: Instant::now(),
            steps: Arc::default(),
        };
        let consumer = process(&inbox, &broker).batch(4);
        let status = consumer.status();
        let run = consumer.until(sleep(5 * MINUTE)).run_parallel(routes(disk, has_step));
        let watch = async {
            for number in 1..9 {
                broker.publish("orders", &number.to_string(), "");
                sleep(SECOND).await;
                assert_eq!(effects(&inbox).len(), number);
                sleep(20 * SECOND).await;
                assert_eq!(status.get(), Status::Working);
            }
            // The runbook's way to get rid of it.
            inbox.pause().await.unwrap();
            sleep(MINUTE).await;
            assert!(inbox.discard(MessageId::new("huge").unwrap()).await.unwrap());
        };
        assert_eq!(tokio::join!(run, watch).0.unwrap().failed, 0);
    }
}
