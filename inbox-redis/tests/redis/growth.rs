//! Costs at one size and at ten times that, and what a burst leaves behind.

use std::num::NonZeroUsize;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use inbox_consumer::{Consumer, MemoryBroker, Outbox};
use inbox_core::{BoxError, ErrorKind, Inbox, NewMessage, Outcome, Pending, Take, Transactions};
use inbox_redis::redis::{InfoDict, cmd};
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::Redis;
use tokio::time::timeout;

use crate::{Database, WAIT, id};

const PATIENCE: Duration = Duration::from_secs(120);
const MONTH: Duration = Duration::from_secs(30 * 86_400);

/// Returns a server of its own, and an inbox that has one transaction and waits for long.
async fn start() -> (Redis, Database) {
    let server = Redis::start(&Redis::DURABLE);
    let mut database = Database::on(&server.url()).await;
    let builder = RedisInbox::builder()
        .timeout(PATIENCE)
        .max_transactions(NonZeroUsize::MIN);
    database.inbox = database.inbox_with(builder, &server.url()).await;
    database.inbox.setup().await.unwrap();
    (server, database)
}

async fn statistic(database: &Database, name: &str) -> usize {
    database.run::<InfoDict>(&cmd("INFO")).await.get(name).unwrap()
}

async fn calls(database: &Database, command: &str) -> usize {
    let info: InfoDict = database.run(cmd("INFO").arg("commandstats")).await;
    let line: Option<String> = info.get(&format!("cmdstat_{command}"));
    line.map_or(0, |line| line.split(['=', ',']).nth(1).unwrap().parse().unwrap())
}

async fn enqueue(inbox: &Inbox<RedisInbox>, count: usize, bytes: usize) {
    let mut tx = inbox.store().begin().await.unwrap();
    for number in 0..count {
        let message = NewMessage::new(number.to_string(), vec![0_u8; bytes]).unwrap();
        let _ = inbox.enqueue(&mut tx, message.subject("orders")).await.unwrap();
    }
    inbox.store().commit(tx).await.unwrap();
}

fn broker_with(message: &str) -> MemoryBroker {
    let broker = MemoryBroker::new();
    broker.publish("orders", message, "");
    broker
}

#[tokio::test]
async fn first_message_does_not_wait_for_the_scan_of_all_keys() {
    const FILL: &str = "for i = ARGV[1], ARGV[1] + 9999 do redis.call('SET', i, '') end";
    const KEYS_PER_SCAN: usize = 500;
    for keys in [20_000, 200_000] {
        let (_server, database) = start().await;
        // A group's very first start searches for a processed message, to learn whether the group has run before.
        let earlier = broker_with("old");
        let consumer = Consumer::new(earlier.clone(), database.inbox.clone());
        let consumer = consumer.until(async move { earlier.drained().await });
        Box::pin(consumer.run(async |_, _| Ok::<_, BoxError>(())))
            .await
            .unwrap();
        for first in (0..keys).step_by(10_000) {
            let () = database.run(cmd("EVAL").arg((FILL, 0, first))).await;
        }
        database.run_words("CONFIG RESETSTAT").await;
        let lasts = async |message| {
            let record = database.inbox.store().key(database.inbox.group(), id(message));
            database.run::<u64>(cmd("TTL").arg(record)).await > MONTH.as_secs() - 600
        };
        let broker = broker_with("new");
        let consumer = Consumer::new(broker.clone(), database.inbox.clone()).retention(MONTH);
        let observe = async {
            timeout(PATIENCE, broker.drained()).await.unwrap();
            let scans = calls(&database, "scan").await;
            println!("{keys} keys: {scans} scans until the first ack");
            assert!(scans < 100, "{scans}");
            assert!(lasts("new").await);
            let has_scanned = async || calls(&database, "scan").await > keys / KEYS_PER_SCAN * 9 / 10;
            WAIT.eventually("the scan continues", has_scanned).await;
            WAIT.eventually("the old record is extended", async || lasts("old").await)
                .await;
        };
        tokio::select! {
            ended = consumer.run(async |_, _| Ok::<_, BoxError>(())) => panic!("{ended:?}"),
            () = observe => {}
        }
    }
}

#[tokio::test]
async fn denied_scan_fails_the_start_with_a_raised_retention() {
    let (_server, database) = start().await;
    database.run_words("ACL SETUSER default -scan").await;
    let consumer = Consumer::new(broker_with("a"), database.inbox.clone()).retention(MONTH);
    let ended = timeout(PATIENCE, consumer.run(async |_, _| Ok::<_, BoxError>(()))).await;
    assert_eq!(ended.unwrap().unwrap_err().kind(), ErrorKind::Denied);
    assert!(database.inbox.find(id("a")).await.unwrap().is_none());
}

#[tokio::test]
async fn look_ups_take_turns_and_their_connections_close() {
    let (_server, database) = start().await;
    for count in [200, 2_000] {
        let look_ups = (0..count).map(|_| database.inbox.find(id("a")));
        try_join_all(look_ups).await.unwrap();
        let opened = statistic(&database, "total_connections_received").await;
        println!("{count} look-ups: {opened} connections");
        assert!(opened < 100, "{opened}");
    }
    // One is that of the test.
    let are_closed = async || statistic(&database, "connected_clients").await == 3;
    WAIT.eventually("two idle connections are left", are_closed).await;
}

#[tokio::test]
async fn handler_that_holds_all_transactions_and_all_turns_can_look_up() {
    let (_server, database) = start().await;
    let inbox = &database.inbox;
    let handler = async |_: &mut RedisTx| {
        let mut begun: FuturesUnordered<_> = (0..100).map(|_| inbox.find(id("b"))).collect();
        // These get all turns, and keep them while nobody polls them.
        assert!(tokio::task::unconstrained(begun.next()).now_or_never().is_none());
        inbox.find(id("c")).await?;
        while let Some(found) = begun.next().await {
            found?;
        }
        Ok::<_, BoxError>(())
    };
    assert!(matches!(
        inbox.process(id("a"), handler).await,
        Ok(Outcome::Processed(()))
    ));
}

#[tokio::test]
async fn takes_are_limited_in_bytes_and_connections_with_large_buffers_close() {
    const PAYLOAD: usize = 300_000;
    let burst = async |count| {
        let (_server, database) = start().await;
        let is_alone = async || statistic(&database, "connected_clients").await == 1;
        enqueue(&database.inbox, count, PAYLOAD).await;
        WAIT.eventually("the writer has closed", is_alone).await;
        let mut take = Take::new(100, PATIENCE);
        take.bytes = 2 * PAYLOAD;
        let taken = database.inbox.store().take_batch(database.inbox.group(), &take).await;
        assert_eq!(taken.unwrap().messages.len(), 2);
        WAIT.eventually("the reader has closed", is_alone).await;
    };
    join_all([burst(3), burst(30)]).await;
}

#[tokio::test]
async fn one_script_reads_few_long_errors() {
    let error = "e".repeat(200_000);
    for count in [6, 60] {
        let (_server, database) = start().await;
        let inbox = &database.inbox;
        enqueue(inbox, count, 0).await;
        for number in 0..count {
            let hash = format!("{}:pending:{}:group", database.prefix, id(&number.to_string()));
            let () = database.run(cmd("HSET").arg((hash, "error", &error))).await;
        }
        database.run_words("CONFIG RESETSTAT").await;
        let listed = inbox
            .store()
            .list_pending(inbox.group(), None, None, 100)
            .await
            .unwrap();
        assert_eq!(listed.len(), count);
        assert!(listed.iter().all(|pending| pending.error == error));
        // Six of them exceed a megabyte, and the last script finds none.
        assert_eq!(calls(&database, "evalsha").await, count / 6 + 1);
    }
}

#[tokio::test]
async fn relay_starts_on_a_full_server_and_drains_it() {
    for count in [20, 200] {
        let (_server, database) = start().await;
        let outbox = Outbox::new(&database.inbox).unwrap();
        enqueue(outbox.inbox(), count, 100).await;
        database.run_words("CONFIG SET maxmemory 1").await;
        let restarted = database.inbox_with(RedisInbox::builder(), &database.url).await;
        restarted.setup().await.unwrap();
        let outbox = Outbox::new(&restarted).unwrap().ordered_ids_from(1);
        let broker = MemoryBroker::new();
        tokio::select! {
            ended = outbox.relay(broker.clone()).retention(MONTH).run() => panic!("{ended:?}"),
            drained = timeout(PATIENCE, outbox.drained()) => assert_eq!(drained.unwrap().unwrap().dead, 0),
        }
        assert_eq!(broker.unacknowledged(), count);
        for refused in [restarted.probe().await, restarted.store().ready().await] {
            assert_eq!(refused.unwrap_err().kind(), ErrorKind::Unavailable);
        }
    }
}

#[tokio::test]
async fn consumer_starts_on_a_full_server() {
    let (_server, database) = start().await;
    assert!(database.process(&database.inbox, "old").await.is_ok());
    database.run_words("CONFIG SET maxmemory 1").await;
    let restarted = database.inbox_with(RedisInbox::builder(), &database.url).await;
    let broker = broker_with("old");
    let consumer = Consumer::new(broker.clone(), restarted).retention(MONTH);
    tokio::select! {
        ended = consumer.run(async |_, _| Ok::<_, BoxError>(())) => panic!("{ended:?}"),
        acknowledged = timeout(PATIENCE, broker.drained()) => acknowledged.unwrap(),
    }
}
