//! The slots of timers change while they are listed, and leave nothing behind.

use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::for_consumers::timers::Slot;
use inbox_core::{Timer, Transactions};
use inbox_key_value::{KeyValue, Scan};
use inbox_test_support::OneMessage;
use tokio::time::sleep;

use crate::{Billing, Database, HOUR, SECOND, Test, open};

async fn set(inbox: &Billing, name: &str, delay: Duration) -> Test {
    let mut tx = inbox.store().begin().await?;
    inbox
        .set_timer(&mut tx, Timer::new(name, "")?.id(name).after(delay))
        .await?;
    Ok(inbox.store().commit(tx).await?)
}

/// Returns the number of processed messages.
async fn consume(inbox: &Billing) -> Test<u64> {
    let consumer = Consumer::from_store(inbox.clone()).until(sleep(30 * SECOND));
    Ok(consumer.run(async |_, _| Test::Ok(())).await?.processed)
}

/// A list that is shorter than its limit tells the caller that there are no more timers.
#[tokio::test(start_paused = true)]
async fn list_is_full_although_its_timers_fire_meanwhile() -> Test {
    let inbox = open(Database::new(None)).await?;
    for number in 1..=10 {
        set(&inbox, &format!("soon-{number}"), number * SECOND).await?;
    }
    set(&inbox, "later", HOUR).await?;
    inbox.store().database().state().latency = Duration::from_millis(5);
    let watch = async {
        loop {
            let page = inbox.search_timers("", 0..1, 100).await?;
            assert_eq!(page.timers.len(), 1, "{page:?}");
            if page.timers[0].name == "later" {
                return Test::Ok(());
            }
        }
    };
    let (processed, ()) = tokio::try_join!(consume(&inbox), watch)?;
    assert_eq!(processed, 10);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn purge_deletes_what_an_interrupted_firing_has_left() -> Test {
    let inbox = open(Database::new(None)).await?;
    let (store, slots) = (inbox.store(), Slot::group(inbox.group())?);
    set(&inbox, "remind", Duration::ZERO).await?;
    assert_eq!(store.take(&slots, 1, SECOND).await?.len(), 1);
    assert_eq!(consume(&inbox).await?, 1);

    let [start, end] = ["m", "o"].map(|kind| format!("\x01{slots}\0{kind}").into_bytes());
    let messages_and_renewals = Scan::new(start..end, 100);
    assert_eq!(store.database().scan(messages_and_renewals.clone()).await?.len(), 2);
    sleep(2 * HOUR).await;
    inbox.purge(HOUR).await?;
    assert_eq!(store.database().scan(messages_and_renewals).await?, []);
    Ok(())
}
