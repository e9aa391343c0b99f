//! Messages stay hidden while this process has them, for as long as SQS allows.

use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::{Broker, Status};
use inbox_core::ErrorKind;
use inbox_test_support::Logs;
use tokio::time::{Instant, sleep};

use crate::endpoint::{CHANGE, Endpoint, Entry, RECEIVE};
use crate::support::{DENIED, Running, WAIT, broker, drained, fetch};

fn all_are_hidden(endpoint: &Endpoint) -> bool {
    endpoint
        .state()
        .messages
        .iter()
        .all(|it| it.visible_at > Instant::now())
}

#[tokio::test(start_paused = true)]
async fn messages_that_arrive_after_the_last_fetch_stay_hidden() {
    let endpoint = Endpoint::default();
    let broker = broker(&endpoint);
    // The second fetch leaves a long poll open.
    for _ in 0..2 {
        assert!(broker.fetch(10).await.unwrap().is_empty());
    }
    endpoint.add(["a", "b"]);
    for _ in 0..600 {
        sleep(Duration::from_secs(1)).await;
        assert!(all_are_hidden(&endpoint));
    }
    assert_eq!(endpoint.requests(RECEIVE), 2);
    assert!(fetch(&broker, 2).await.iter().all(|it| it.deliveries == 1));
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_returns_all_messages_at_once() {
    let endpoint = Endpoint::default();
    endpoint.add(0..100);
    let consumer = Running::with(broker(&endpoint), Duration::from_secs(1), |it| it.prefetch(15));
    WAIT.until("some effects", || consumer.effects().len() >= 10).await;
    let processed = usize::try_from(consumer.stop().await.processed).unwrap();
    let state = endpoint.state();
    assert_eq!(state.messages.len(), 100 - processed);
    assert!(state.messages.iter().any(|it| it.receives == 1));
    assert!(
        state
            .messages
            .iter()
            .all(|it| it.visible_at <= Instant::now() && it.receives <= 1)
    );
}

#[tokio::test(start_paused = true)]
async fn a_shutdown_awaits_its_long_poll_and_returns_the_messages() {
    // The messages arrive during the poll, or after it.
    for (delay, receives) in [(1, 1), (6, 1), (12, 0)] {
        let endpoint = Endpoint::default();
        let consumer = Running::start(broker(&endpoint));
        WAIT.until("a long poll", || endpoint.requests(RECEIVE) == 2).await;
        let arrival = async {
            sleep(Duration::from_secs(delay)).await;
            endpoint.add(0..3);
            sleep(Duration::from_secs(1)).await;
        };
        let (counts, ()) = tokio::join!(consumer.stop(), arrival);
        assert_eq!((counts.processed, endpoint.requests(RECEIVE)), (0, 2));
        let state = endpoint.state();
        let messages = state.messages.iter();
        let messages: Vec<_> = messages
            .map(|it| (it.receives, it.visible_at <= Instant::now()))
            .collect();
        assert_eq!(messages, [(receives, true); 3], "after {delay} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_poll_does_not_outlast_the_shutdown_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(5);
    let endpoint = Endpoint::default();
    let consumer = Running::with(broker(&endpoint), Duration::ZERO, |it| it.shutdown_timeout(TIMEOUT));
    WAIT.until("a long poll", || endpoint.requests(RECEIVE) == 2).await;
    let start = Instant::now();
    consumer.stop().await;
    assert_eq!(start.elapsed().as_secs(), TIMEOUT.as_secs());
}

#[tokio::test(start_paused = true)]
async fn a_message_is_hidden_for_twelve_hours_and_then_has_one_effect() {
    let (warnings, _collecting) = Logs::warnings();
    let endpoint = Endpoint::default();
    // It does not divide 12 hours, so the last extensions have to be shorter.
    let broker = broker(&endpoint).visibility_timeout(Duration::from_mins(100));
    let consumer = Running::with(broker, Duration::ZERO, |it| it.poll_interval(Duration::from_hours(1)));
    // The message arrives in a poll that was open when the pause began.
    WAIT.until("a long poll", || endpoint.requests(RECEIVE) == 2).await;
    consumer.inbox.pause().await.unwrap();
    WAIT.until("the pause", || consumer.status.get() == Status::Paused)
        .await;
    endpoint.add(["a"]);
    WAIT.until("the receive", || all_are_hidden(&endpoint)).await;

    for _ in 1..12 * 60 {
        // Skips the consumer's ticks in between.
        tokio::time::advance(Duration::from_millis(59_900)).await;
        sleep(Duration::from_millis(100)).await;
        assert!(all_are_hidden(&endpoint));
    }
    assert_eq!(warnings.count("code=sqs_visibility_limit_reached"), 0);
    sleep(Duration::from_mins(30)).await;
    assert!(!all_are_hidden(&endpoint));
    assert_eq!(
        (
            warnings.count("code=sqs_visibility_limit_reached"),
            endpoint.requests(RECEIVE)
        ),
        (1, 2)
    );

    consumer.inbox.resume().await.unwrap();
    drained(&endpoint).await;
    assert_eq!(consumer.effects(), ["a"]);
}

#[tokio::test(start_paused = true)]
async fn a_nack_waits_as_long_as_sqs_allows() {
    let endpoint = Endpoint::default();
    endpoint.add(["a"]);
    let broker = broker(&endpoint);
    let receipt = fetch(&broker, 1).await.remove(0).receipt;
    let hidden_for = || endpoint.state().messages[0].visible_at - Instant::now();
    broker.nack(&receipt, Duration::from_millis(1_100)).await.unwrap();
    assert_eq!(hidden_for(), Duration::from_secs(2));
    broker.nack(&receipt, Duration::MAX).await.unwrap();
    assert!(hidden_for() > Duration::from_mins(12 * 60 - 1));
}

#[tokio::test(start_paused = true)]
async fn each_part_of_a_batch_of_extensions_has_its_own_result() {
    let endpoint = Endpoint::default();
    endpoint.add(["a", "b", "c"]);
    endpoint
        .state()
        .entries
        .insert("a", [Entry::Fails("InternalError"); 3].into());
    // This one works in its last try.
    endpoint
        .state()
        .entries
        .insert("b", [Entry::Fails("InternalError"); 2].into());
    let broker = broker(&endpoint);
    let fetched = fetch(&broker, 3).await;
    let results = join_all(fetched.iter().map(|it| broker.extend(&it.receipt))).await;
    assert!(matches!(results[..], [Err(_), Ok(()), Ok(())]), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn a_missing_permission_to_extend_is_logged_once() {
    let (warnings, _collecting) = Logs::warnings();
    let endpoint = Endpoint::default();
    endpoint.add(["a"]);
    endpoint.state().replies.insert(CHANGE, DENIED);
    let broker = broker(&endpoint);
    let receipt = fetch(&broker, 1).await.remove(0).receipt;
    for _ in 0..3 {
        assert_eq!(broker.extend(&receipt).await.unwrap_err().kind(), ErrorKind::Denied);
    }
    assert_eq!(
        warnings.count_lines(&["code=sqs_visibility_denied", "allow sqs:ChangeMessageVisibility"]),
        1
    );
}
