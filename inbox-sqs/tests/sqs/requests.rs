//! How many requests the consumer sends, because each costs money.

use std::time::Duration;

use aws_sdk_sqs::config::timeout::TimeoutConfig;
use futures_util::future::join_all;
use inbox_consumer::{Broker, FetchLimit, Status};
use inbox_sqs::Sqs;
use tokio::time::{Instant, sleep};

use crate::endpoint::{CHANGE, Endpoint, RECEIVE, URL};
use crate::support::{Running, WAIT, broker, drained, fetch};

#[tokio::test(start_paused = true)]
async fn an_idle_consumer_sends_eight_requests_a_minute_and_still_reacts_at_once() {
    let endpoint = Endpoint::default();
    endpoint.add(0..300);
    // A limit that is shorter than a long poll must not end it.
    let limits = TimeoutConfig::builder().operation_attempt_timeout(Duration::from_secs(3));
    let client = aws_sdk_sqs::Client::from_conf(endpoint.sqs_config().timeout_config(limits.build()).build());
    let consumer = Running::with(Sqs::new(client, URL).unwrap(), Duration::ZERO, |it| it.batch(100));
    drained(&endpoint).await;
    sleep(Duration::from_secs(5)).await;

    let before = endpoint.all_requests();
    sleep(Duration::from_mins(10)).await;
    let requests = endpoint.all_requests() - before;
    assert!((74..=75).contains(&requests), "{requests}");

    let start = Instant::now();
    endpoint.add(["late"]);
    drained(&endpoint).await;
    assert!(start.elapsed() < Duration::from_millis(200));
    consumer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_received_in_parallel_and_deleted_in_batches() {
    const MESSAGES: usize = 3_000;
    let endpoint = Endpoint::default();
    endpoint.add(0..MESSAGES);
    let consumer = Running::with(broker(&endpoint), Duration::ZERO, |it| it.batch(100).concurrency(2));
    drained(&endpoint).await;
    assert_eq!(consumer.stop().await.processed, MESSAGES as u64);
    let requests = endpoint.all_requests();
    assert!(requests <= MESSAGES / 4, "{requests}");
    assert!(endpoint.state().most_open_receives >= 10);
}

#[tokio::test(start_paused = true)]
async fn a_fetch_gathers_several_rounds_of_a_backlog_but_delays_no_single_message() {
    let endpoint = Endpoint::default();
    let broker = broker(&endpoint);
    endpoint.add(0..2_000);
    let mut sizes = Vec::new();
    while sizes.iter().sum::<usize>() < 2_000 {
        sizes.push(broker.fetch(1_000).await.unwrap().len());
    }
    assert!(sizes.iter().any(|size| *size > 320), "{sizes:?}");

    sleep(Duration::from_secs(5)).await;
    endpoint.add(["single"]);
    let start = Instant::now();
    fetch(&broker, 1).await;
    assert!(start.elapsed() < Duration::from_millis(30));
}

#[tokio::test(start_paused = true)]
async fn extensions_and_nacks_share_requests() {
    let endpoint = Endpoint::default();
    endpoint.add(0..40);
    let broker = broker(&endpoint);
    let fetched = fetch(&broker, 40).await;
    let extended = join_all(fetched.iter().map(|it| broker.extend(&it.receipt))).await;
    let nacked = join_all(fetched.iter().map(|it| broker.nack(&it.receipt, Duration::ZERO))).await;
    extended.into_iter().chain(nacked).for_each(Result::unwrap);
    assert_eq!(endpoint.requests(CHANGE), 8);
}

#[tokio::test(start_paused = true)]
async fn a_low_prefetch_leaves_the_other_messages_to_other_processes() {
    let endpoint = Endpoint::default();
    endpoint.add(0..20);
    let consumer = Running::with(broker(&endpoint), Duration::from_secs(20), |it| it.prefetch(1));
    sleep(Duration::from_secs(10)).await;
    assert_eq!(endpoint.state().messages.iter().filter(|it| it.receives > 0).count(), 2);
    consumer.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_limit_in_bytes_also_limits_the_receives() {
    let endpoint = Endpoint::default();
    for _ in 0..100 {
        endpoint.add_with(&"x".repeat(10_000), &[]);
    }
    let broker = broker(&endpoint);
    for _ in 0..10 {
        let fetched = broker.fetch_within(FetchLimit::new(100, 25_000)).await.unwrap();
        assert_eq!(fetched.len(), 2);
    }
    let received = endpoint.state().messages.iter().filter(|it| it.receives > 0).count();
    assert_eq!(received, 20);
}

#[tokio::test(start_paused = true)]
async fn a_paused_consumer_receives_nothing_and_pings_seldom() {
    let endpoint = Endpoint::default();
    let consumer = Running::start(broker(&endpoint));
    consumer.inbox.pause().await.unwrap();
    WAIT.until("the pause", || consumer.status.get() == Status::Paused)
        .await;
    sleep(Duration::from_secs(30)).await;
    let (receives, all) = (endpoint.requests(RECEIVE), endpoint.all_requests());
    sleep(Duration::from_mins(10)).await;
    assert_eq!(endpoint.requests(RECEIVE), receives);
    assert!(endpoint.all_requests() - all <= 24);
}
