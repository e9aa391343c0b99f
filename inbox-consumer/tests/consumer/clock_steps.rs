//! Messages that were created in the store's future. `tests/system/clocks.rs` steps the clocks of real servers.

use std::time::{Duration, SystemTime};

use inbox_consumer::MemoryBroker;
use inbox_core::Message;
use inbox_test_support::{Logs, OneMessage};
use tokio::time::sleep;

use crate::route_policies::{enqueue, message};
use crate::store::handle;
use crate::timers::{Billing, MINUTE, billing, effects, process};

const DAY: Duration = Duration::from_secs(24 * 3_600);
const GONE_BACK: &str = "code=database_clock_went_back";

/// Enqueues a message, and takes it like another process with long leases.
async fn lease(inbox: &Billing, text: &str) -> Message {
    enqueue(inbox, [message("orders", text)]).await;
    let mut taken = inbox.store().take(inbox.group(), 1, 5 * MINUTE).await.unwrap();
    taken.remove(0).message
}

/// Runs `write` while the clock is a week ahead. Then starts a consumer beside a live lease and tomorrow's reminders.
async fn start_after(inbox: &Billing, write: impl Future<Output = ()>) {
    inbox.store().advance_clock(7 * DAY);
    write.await;
    inbox.store().set_clock(SystemTime::now());
    lease(inbox, "live").await;
    enqueue(
        inbox,
        (0..50).map(|number| message("reminders", &number.to_string()).delay(DAY)),
    )
    .await;
    tokio::spawn(process(inbox, &MemoryBroker::new()).run(handle));
}

#[tokio::test(start_paused = true)]
async fn dead_letter_from_the_future_ends_no_lease_and_raises_no_alarm() {
    let (logs, _collecting) = Logs::warnings();
    let inbox = billing();
    let write = async {
        let dead = lease(&inbox, "dead").await;
        let key = inbox.key(dead.id);
        assert!(inbox.store().fail(&key, dead.token, "test", None).await.unwrap());
    };
    start_after(&inbox, write).await;
    sleep(4 * MINUTE).await;
    assert!(effects(&inbox).is_empty());
    assert_eq!(logs.count(GONE_BACK), 0);
}

#[tokio::test(start_paused = true)]
async fn warning_counts_reminders_apart_and_lasts_while_a_crashed_process_has_a_lease() {
    let (logs, _collecting) = Logs::warnings();
    let inbox = billing();
    let waiting = message("orders", "waiting");
    let id = waiting.message.id;
    let write = async {
        lease(&inbox, "crashed").await;
        sleep(MINUTE).await;
        enqueue(&inbox, [waiting]).await;
    };
    start_after(&inbox, write).await;
    sleep(MINUTE).await;
    assert_eq!(logs.count_lines(&[GONE_BACK, "messages=2 ", "also runs 50 other"]), 1);

    assert!(inbox.store().retry(&inbox.key(id)).await.unwrap());
    sleep(3 * MINUTE).await;
    assert_eq!(effects(&inbox), ["waiting"]);
    assert!(logs.count_lines(&[GONE_BACK, "messages=1 "]) >= 2);
}
