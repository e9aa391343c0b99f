//! The test kit. The clock is real, as in the tests of users.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_consumer::{Outbox, Routes, Schedule, TestKit};
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{BoxError, Error, ErrorKind, Inbox, MemoryInbox, MemoryTx, Message, NewMessage, Timer, Transactions};

use crate::store::{Setup, Store, Tx, handle};
use crate::timers::{MINUTE, billing};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

struct App {
    inbox: Inbox<Store>,
    outside: Arc<AtomicU32>,
}

/// Does what the payload says.
async fn act(tx: &mut Tx, action: String, app: &App, message: &Message) -> Result<(), BoxError> {
    let later = |id: &str, days| NewMessage::new(id, id).map(|message| message.subject("later").delay(days * DAY));
    match &*action {
        "outside" => drop(app.outside.fetch_add(1, Ordering::Relaxed)),
        "flaky" if message.attempt < 3 => return Err(Error::retry_after(DAY, "429").into()),
        "poison" => return Err(Error::poison("no amount").into()),
        "plan" => drop(
            app.inbox
                .enqueue_batch(tx, [later("day 14", 14)?, later("day 10", 10)?])
                .await?,
        ),
        "day 10" => drop(app.inbox.enqueue(tx, later("day 15", 5)?).await?),
        "day 14" => drop(Outbox::new(&app.inbox)?.send(tx, later("mail", 3)?).await?),
        "after day 14" if !app.inbox.store().effects().contains(&"day 14".into()) => {
            return Err(Error::postpone(8 * DAY, "too early").into());
        }
        "never" => return Err(Error::postpone(Duration::ZERO, "never").into()),
        _ => {}
    }
    handle(tx, message).await
}

fn kit(store: Store) -> (TestKit<Store, Routes<Tx, App>>, Store, Arc<AtomicU32>) {
    let (inbox, outside) = (Setup::with(store.clone()).inbox, Arc::default());
    let app = App {
        inbox: inbox.clone(),
        outside: Arc::clone(&outside),
    };
    (TestKit::new(&inbox, Routes::new(app).on(">", act)), store, outside)
}

fn message(action: &str) -> NewMessage {
    NewMessage::new(action, action).unwrap().subject("orders")
}

#[tokio::test]
async fn write_outside_the_transaction_happens_twice_unless_the_kit_is_friendly() {
    let (hostile, store, outside) = kit(Store::new());
    let delivered = hostile.deliver([message("outside")]).await.unwrap();
    assert_eq!((outside.load(Ordering::Relaxed), store.effects().len()), (2, 1));
    assert_eq!((delivered.processed, delivered.failed), (1, 0));

    let (friendly, _, outside) = kit(Store::without_pending());
    let delivered = friendly
        .friendly()
        .deliver([message("outside"), message("flaky")])
        .await
        .unwrap();
    assert_eq!((delivered.processed, outside.load(Ordering::Relaxed)), (2, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_and_dead_letters_are_the_same_each_time() {
    for _ in 0..50 {
        let (kit, store, _) = kit(Store::new());
        let kit = kit.consumer(|consumer| consumer.attempts(4).in_order_of_keys().dead_letters_release_keys());
        let messages = ["flaky", "poison", "bad", "last"].map(|action| message(action).ordering_key("k"));
        let delivered = kit.deliver(messages).await.unwrap();
        assert_eq!(
            (store.effects(), delivered.failed),
            (vec!["flaky".into(), "last".into()], 2 + 1 + 4)
        );
        let dead: Vec<_> = delivered
            .dead_letters
            .iter()
            .map(|dead| &dead.message.payload[..])
            .collect();
        assert_eq!(dead, [b"poison".as_slice(), b"bad"]);
    }
}

#[tokio::test]
async fn time_skips_from_one_delay_to_the_next() {
    let (kit, store, _) = kit(Store::new());
    let delivered = kit.deliver([message("plan"), message("after day 14")]).await.unwrap();
    assert_eq!(store.effects(), ["plan", "day 10", "day 14", "day 15", "after day 14"]);
    assert_eq!((&*delivered.sent[0].original_id, delivered.sent.len()), ("mail", 1));
    assert!(
        (16 * DAY + DAY / 2..=17 * DAY).contains(&delivered.skipped),
        "{:?}",
        delivered.skipped
    );
}

#[tokio::test]
async fn key_behind_a_blocking_dead_letter_is_left_and_endless_work_is_an_error() {
    let (kit, store, _) = kit(Store::new());
    let kit = kit.consumer(inbox_consumer::Consumer::in_order_of_keys);
    let delivered = kit
        .deliver(["poison", "next"].map(|action| message(action).ordering_key("k")))
        .await
        .unwrap();
    assert!(delivered.dead_letters[0].blocks_key && store.effects().is_empty());
    for mistake in [message("delayed").delay(DAY), message("never")] {
        assert_eq!(
            kit.deliver([mistake]).await.unwrap_err().kind(),
            ErrorKind::InvalidInput
        );
    }
}

#[tokio::test]
async fn step_runs_twice_wherever_production_can_repeat_it_unless_the_kit_is_friendly() {
    type Mails = Arc<parking_lot::Mutex<Vec<String>>>;
    async fn send(mail: String, mails: &Mails) -> Result<(), BoxError> {
        mails.lock().push(mail);
        Ok(())
    }
    for (lease, attempts, is_friendly, runs) in [
        (None, 1, false, 2),
        (Some(MINUTE), 2, false, 2),
        (Some(MINUTE), 1, false, 1),
        (None, 1, true, 1),
    ] {
        let (inbox, mails) = (billing(), Mails::default());
        let timer = |name| Timer::new(name, name).unwrap().subject("orders");
        let mut tx = inbox.store().begin().await.unwrap();
        inbox.enqueue(&mut tx, message("enqueued")).await.unwrap();
        inbox.set_timer(&mut tx, timer("timer").id("timer")).await.unwrap();
        inbox.request_run(&mut tx, timer("requested")).await.unwrap();
        inbox.store().commit(tx).await.unwrap();

        let routes = Routes::new(Arc::clone(&mails)).on_step("orders", send);
        let routes = lease.into_iter().fold(routes, Routes::leased);
        let kit = TestKit::new(&inbox, routes).consumer(move |consumer| consumer.attempts(attempts));
        let kit = if is_friendly { kit.friendly() } else { kit };
        let delivered = kit.deliver([message("delivered")]).await.unwrap();
        assert_eq!((delivered.processed, delivered.failed), (4, 0));
        for mail in ["delivered", "enqueued", "timer", "requested"] {
            assert_eq!(
                mails.lock().iter().filter(|sent| *sent == mail).count(),
                runs,
                "{mail}, {lease:?}"
            );
        }
    }
}

/// Counts the store calls by method.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<BTreeMap<&'static str, usize>>>);

impl Hook<MemoryInbox> for Calls {
    async fn around<T: Send>(
        &self,
        _: &MemoryInbox,
        call: Call,
        work: impl Future<Output = inbox_core::Result<T>> + Send,
    ) -> inbox_core::Result<T> {
        *self.0.lock().unwrap().entry(call.name).or_default() += 1;
        work.await
    }
}

/// On PostgreSQL, each read and each dequeue is a transaction of more than ten statements.
#[tokio::test(start_paused = true)]
async fn week_of_an_hourly_schedule_needs_few_store_calls() {
    const RUNS: u32 = 7 * 24;
    async fn nothing(_: &mut MemoryTx, (): ()) -> Result<(), BoxError> {
        Ok(())
    }
    let (store, hook) = (MemoryInbox::new(), Calls::default());
    let inbox = Inbox::new(Hooked { store, hook }, "billing").unwrap();
    let routes = Routes::new(()).schedule(Schedule::every("hourly", 60 * MINUTE).unwrap(), nothing);
    let kit = TestKit::new(&inbox, routes).starting_at(std::time::UNIX_EPOCH + 20_000 * DAY + MINUTE);
    assert_eq!(kit.advance(7 * DAY).await.unwrap().processed, u64::from(RUNS));

    let calls = inbox.store().hook.0.lock().unwrap();
    let per_run = |name| calls.get(name).map_or(0, |count| count / RUNS as usize);
    let reads = ["scan_pending", "find_pending", "read_checkpoints", "count_pending"].map(per_run);
    assert_eq!(reads, [4, 0, 0, 0], "{calls:?}");
    assert!(calls.values().sum::<usize>() / RUNS as usize <= 17, "{calls:?}");
}
