//! What operations cost, counted in calls of the trait.

use std::time::{Duration, SystemTime};

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{MessageId, NewMessage, Pending, Result, Upkeep};
use inbox_test_support::OneMessage;
use tokio::time::{Instant, sleep};

use crate::{Billing, Database, HOUR, LIMITS, SECOND, Test, enqueue, messages, open, take_all, with_keys};

const BACKLOG: usize = 50_000;

async fn counted<T>(inbox: &Billing, work: impl Future<Output = Result<T>>) -> Test<(T, usize)> {
    inbox.store().database().state().calls = 0;
    let answer = work.await?;
    Ok((answer, inbox.store().database().state().calls))
}

async fn within<T>(most: usize, inbox: &Billing, work: impl Future<Output = Result<T>>) -> Test<T> {
    let (answer, calls) = counted(inbox, work).await?;
    println!("{calls} calls of at most {most}");
    assert!(calls <= most);
    Ok(answer)
}

/// Returns the calls of a take that finds a message, and of one that finds none.
async fn calls_of_takes(renewed: usize, is_embedded: bool) -> Test<[usize; 2]> {
    let mut database = Database::new(LIMITS[0]);
    database.is_embedded = is_embedded;
    let inbox = open(database).await?;
    let (store, group) = (inbox.store(), inbox.group());
    enqueue(&inbox, with_keys(messages("slow", renewed), renewed)).await?;
    let leases = take_all(&inbox).await?;
    for _ in 0..2 {
        assert_eq!(store.renew_batch(group, &leases, HOUR).await?, vec![true; renewed]);
        sleep(2 * SECOND).await;
    }
    enqueue(&inbox, messages("new", 1)).await?;
    let (one, busy) = counted(&inbox, store.take(group, 10, HOUR)).await?;
    let (none, idle) = counted(&inbox, store.take(group, 10, HOUR)).await?;
    assert_eq!(
        (&one[0].message.original_id[..], one.len(), none.len()),
        ("new-0", 1, 0)
    );
    sleep(2 * HOUR).await;
    assert_eq!(take_all(&inbox).await?.len(), renewed + 1);
    Ok([busy, idle])
}

#[tokio::test(start_paused = true)]
async fn take_costs_the_same_beside_renewed_leases() -> Test {
    for is_embedded in [false, true] {
        assert_eq!(calls_of_takes(0, is_embedded).await?, [11, 4]);
        assert_eq!(calls_of_takes(1_000, is_embedded).await?, [11, 4]);
    }
    Ok(())
}

async fn with_waiting(count: usize, change: impl Fn(NewMessage) -> NewMessage) -> Test<Billing> {
    add_waiting(open(Database::new(None)).await?, count, change).await
}

async fn add_waiting(inbox: Billing, count: usize, change: impl Fn(NewMessage) -> NewMessage) -> Test<Billing> {
    let waiting = messages("waiting", count).map(|message| message.delay(100 * HOUR));
    enqueue(&inbox, waiting.map(change)).await?;
    sleep(2 * HOUR).await;
    Ok(inbox)
}

/// Returns how long a new consumer takes to process one message.
async fn start(inbox: Billing, id: &str) -> Duration {
    let broker = MemoryBroker::new();
    broker.publish("orders", id, "");
    let (began, consumer) = (Instant::now(), Consumer::new(broker.clone(), inbox).retention(HOUR));
    tokio::select! {
        ended = consumer.run(async |_, _| Test::Ok(())) => panic!("{ended:?}"),
        () = broker.drained() => began.elapsed(),
    }
}

/// Returns the calls that the first message waits for. Only they advance the simulated clock.
async fn calls_of_start(waiting: usize) -> Test<u128> {
    let inbox = open(Database::new(None)).await?;
    // A group's very first start samples up to 1,000 pending messages, to learn whether the group has run before.
    Box::pin(start(inbox.clone(), "earlier")).await;
    let inbox = add_waiting(inbox, waiting, |message| message).await?;
    inbox.store().database().state().latency = Duration::from_millis(1);
    Ok(Box::pin(start(inbox, "first")).await.as_millis())
}

#[tokio::test(start_paused = true)]
async fn start_costs_the_same_with_a_backlog() -> Test {
    let calls = calls_of_start(0).await?;
    println!("{calls} calls");
    assert_eq!(calls_of_start(BACKLOG).await?, calls);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn statistics_and_purges_read_pages() -> Test {
    let inbox = with_waiting(BACKLOG, |message| message.ordering_key("key")).await?;
    let (store, group) = (inbox.store(), inbox.group());
    let _ = inbox.process(MessageId::new("done")?, async |_| Test::Ok(())).await?;
    sleep(2 * HOUR).await;

    assert_eq!(within(40, &inbox, store.record_ages(group)).await?.oldest, 2 * HOUR);
    assert_eq!(within(20, &inbox, inbox.count_old(HOUR)).await?, 1);
    assert_eq!(
        within(10, &inbox, store.queues(group, None, 5)).await?[0].length,
        BACKLOG as u64
    );
    assert_eq!(
        within(80, &inbox, inbox.stats()).await?[0].pending.waiting,
        BACKLOG as u64
    );
    assert_eq!(within(200, &inbox, inbox.group_stats(60)).await?.done(), 1);
    assert_eq!(within(500, &inbox, inbox.purge(HOUR)).await?, 1);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn pages_have_the_same_messages_as_the_list() -> Test {
    let inbox = with_waiting(700, |message| message).await?;
    let (store, group) = (inbox.store(), inbox.group());
    enqueue(&inbox, messages("running", 700)).await?;
    store.renew_batch(group, &take_all(&inbox).await?[..300], HOUR).await?;
    let _ = store.acquire(&inbox.key(MessageId::new("leased")?), HOUR).await?;
    let listed = store.list_pending(group, None, None, 2_000).await?;
    for (since, skipped) in [(SystemTime::UNIX_EPOCH, 0), (listed[700].created_at, 700)] {
        let mut visited = Vec::new();
        store
            .visit_pending(group, since, &mut |pending| visited.push(pending.clone()))
            .await?;
        visited.sort_by_key(|pending| (pending.created_at, pending.message.id));
        assert!(visited == listed[skipped..]);
    }
    Ok(())
}
