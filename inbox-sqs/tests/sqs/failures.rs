//! What the consumer does when AWS refuses, fails or misleads.

use std::time::Duration;

use inbox_consumer::{Broker, Committed, Status};
use inbox_core::ErrorKind;
use inbox_test_support::Logs;
use tokio::time::{Instant, sleep};

use crate::endpoint::{CHANGE, DELETE, Endpoint, Entry, RECEIVE, Reply, SETTINGS};
use crate::support::{BROKEN, DENIED, EXPIRED, MISSING, Running, THROTTLED, WAIT, broker, drained, fetch};

#[tokio::test(start_paused = true)]
async fn a_delete_that_succeeds_but_keeps_the_message_repeats_no_effect() {
    let endpoint = Endpoint::default();
    endpoint.add(["a", "b"]);
    // So often that the message also becomes a suspect.
    endpoint.state().entries.insert("a", [Entry::Ignored; 4].into());
    let consumer = Running::start(broker(&endpoint));
    drained(&endpoint).await;
    assert_eq!(consumer.effects(), ["a", "b"]);
    assert_eq!(consumer.stop().await.duplicates, 4);
}

#[tokio::test(start_paused = true)]
async fn each_part_of_a_batch_of_deletes_has_its_own_result() {
    let endpoint = Endpoint::default();
    endpoint.add(0..25);
    let script = [
        ("3", Entry::Fails("InternalError")),
        ("11", Entry::Unlisted),
        ("24", Entry::Fails("ReceiptHandleIsInvalid")),
    ];
    (endpoint.state().entries).extend(script.map(|(body, entry)| (body, [entry; 3].into())));
    let broker = broker(&endpoint);
    let fetched = fetch(&broker, 25).await;
    let receipts = fetched.iter().map(|it| Committed::for_tests(it.receipt.clone()));
    let results = broker.ack_batch(receipts.collect()).await;

    let failed = fetched.iter().zip(&results).filter(|(_, result)| result.is_err());
    let failed: Vec<_> = failed.map(|(it, _)| &*it.message.original_id).collect();
    assert_eq!((failed, results.len()), (vec!["3", "11", "24"], 25));
    assert_eq!(endpoint.state().messages.len(), 3);
    // The first two have had two more tries. No try helps a receipt that is invalid.
    assert_eq!(endpoint.requests(DELETE), 3 + 2 * 2);
}

#[tokio::test(start_paused = true)]
async fn throttled_deletes_repeat_no_effect() {
    let endpoint = Endpoint::default();
    endpoint.add(["a", "b"]);
    endpoint.state().replies.insert(DELETE, THROTTLED);
    let consumer = Running::start(broker(&endpoint));
    WAIT.until("redeliveries", || consumer.counts.get().duplicates >= 2)
        .await;
    endpoint.state().replies.clear();
    drained(&endpoint).await;
    assert_eq!(consumer.effects(), ["a", "b"]);
    assert!(consumer.stop().await.unconfirmed >= 2);
}

#[tokio::test(start_paused = true)]
async fn throttling_expired_credentials_and_silence_are_outages_that_end() {
    for reply in [THROTTLED, EXPIRED, DENIED, BROKEN, Reply::Silence] {
        let endpoint = Endpoint::default();
        endpoint.add(["a"]);
        let consumer = Running::start(broker(&endpoint));
        drained(&endpoint).await;

        endpoint.state().replies.insert(RECEIVE, reply.clone());
        WAIT.until("the outage", || consumer.status.get() == Status::BrokerUnavailable)
            .await;
        let (start, before) = (Instant::now(), endpoint.all_requests());
        while start.elapsed() < Duration::from_mins(1) {
            assert_eq!(consumer.status.get(), Status::BrokerUnavailable, "{reply:?}");
            sleep(Duration::from_millis(100)).await;
        }
        let requests = endpoint.all_requests() - before;
        assert!(requests <= 240, "{requests} requests in a minute of {reply:?}");

        endpoint.state().replies.clear();
        endpoint.add(["b"]);
        drained(&endpoint).await;
        WAIT.until("the outage's end", || consumer.status.get() == Status::Working)
            .await;
        assert_eq!(consumer.effects(), ["a", "b"]);
        consumer.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_at_the_start_stops_the_consumer_and_says_what_to_do() {
    let key = Reply::Error(400, "KmsAccessDenied", "KMS.AccessDeniedException");
    for (reply, kind, advice) in [
        (DENIED, ErrorKind::Denied, "allow sqs:ReceiveMessage"),
        (EXPIRED, ErrorKind::Denied, "renew them"),
        (key, ErrorKind::Denied, "KMS key"),
        (MISSING, ErrorKind::Broker, "check that it exists"),
    ] {
        let endpoint = Endpoint::default();
        endpoint.state().replies = [(RECEIVE, reply.clone()), (SETTINGS, reply)].into();
        let error = Running::start(broker(&endpoint)).error().await;
        assert_eq!(error.kind(), kind);
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_deleted_queue_stops_the_consumer() {
    let endpoint = Endpoint::default();
    let consumer = Running::start(broker(&endpoint));
    WAIT.until("the start", || consumer.status.get() == Status::Working)
        .await;
    endpoint.state().replies.insert(RECEIVE, MISSING);
    assert_eq!(consumer.error().await.kind(), ErrorKind::Broker);
}

#[tokio::test(start_paused = true)]
async fn a_silent_start_is_not_reported_as_working() {
    let endpoint = Endpoint::default();
    endpoint.state().replies.insert(RECEIVE, Reply::Silence);
    let error = broker(&endpoint).fetch(1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_paused_consumer_notices_an_outage() {
    let endpoint = Endpoint::default();
    let consumer = Running::start(broker(&endpoint));
    consumer.inbox.pause().await.unwrap();
    WAIT.until("the pause", || consumer.status.get() == Status::Paused)
        .await;
    endpoint.state().replies.insert(SETTINGS, BROKEN);
    WAIT.until("the outage", || consumer.status.get() == Status::BrokerUnavailable)
        .await;
    // A refusal also shows that SQS answers.
    endpoint.state().replies.insert(SETTINGS, DENIED);
    WAIT.until("its end", || consumer.status.get() == Status::Paused).await;
}

#[tokio::test(start_paused = true)]
async fn a_message_that_cannot_be_decoded_is_invalid_and_keeps_its_id() {
    let endpoint = Endpoint::default();
    let broken = [
        ("Inbox-Encoding", "base64"),
        ("Inbox-Encoding", "zstd"),
        ("Inbox-Encoding", "empty"),
        ("Inbox-Headers", "{"),
    ];
    for attribute in broken {
        endpoint.add_with("not base64", &[("Message-Id", "a"), attribute]);
    }
    for (got, (name, _)) in fetch(&broker(&endpoint), broken.len()).await.into_iter().zip(broken) {
        assert!(got.invalid.unwrap().to_string().contains(name));
        assert_eq!(
            (&*got.message.original_id, &*got.message.payload),
            ("a", &b"not base64"[..])
        );
    }
}

#[tokio::test(start_paused = true)]
async fn headers_about_another_delivery_are_not_accepted() {
    let endpoint = Endpoint::default();
    let packed = (
        "Inbox-Headers",
        r#"[["Sns-Message-Id", "1"], ["AWS.MessageDeduplicationId", "1"]]"#,
    );
    endpoint.add_with("250", &[("sqs-message-id", "1"), ("Inbox-Reread", "1"), packed]);
    let broker = broker(&endpoint).system_attributes();
    let headers = fetch(&broker, 1).await.remove(0).message.headers;
    assert_eq!(headers.iter().collect::<Vec<_>>(), [("Sqs-Message-Id", &b"sqs-1"[..])]);
}

async fn assert_stays(consumer: &Running, status: Status, case: &str) {
    for _ in 0..1_000 {
        assert_eq!(consumer.status.get(), status, "{case}");
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_consumer_that_cannot_delete_is_not_ready() {
    for (reply, advice) in [(DENIED, "allow sqs:DeleteMessage"), (BROKEN, "cannot delete")] {
        let endpoint = Endpoint::default();
        endpoint.add(0..10);
        endpoint.state().replies.insert(DELETE, reply);
        let (warnings, _collecting) = Logs::warnings();
        let consumer = Running::start(broker(&endpoint));
        sleep(Duration::from_secs(15)).await;
        assert_stays(&consumer, Status::BrokerUnavailable, advice).await;
        assert!(warnings.count(advice) > 0);

        // Another process has taken the messages, so no ack shows the repair.
        endpoint.state().messages.clear();
        endpoint.state().replies.clear();
        WAIT.until("the repair", || consumer.status.get().is_ready()).await;
        assert_eq!(consumer.stop().await.processed, 10);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_entry_is_deleted_within_a_second() {
    let endpoint = Endpoint::default();
    endpoint.add(["a", "b"]);
    endpoint
        .state()
        .entries
        .insert("a", [Entry::Fails("InternalError"), Entry::Unlisted].into());
    let consumer = Running::start(broker(&endpoint));
    WAIT.until("a delete", || endpoint.requests(DELETE) > 0).await;
    sleep(Duration::from_secs(1)).await;
    assert!(endpoint.state().messages.is_empty());
    assert_eq!(consumer.stop().await.unconfirmed, 0);
}

#[tokio::test(start_paused = true)]
async fn one_lost_request_is_no_outage_and_costs_no_receive() {
    // With three seconds, it is the consumer's next extension that has to be in time.
    for (action, seconds) in [(RECEIVE, 30), (DELETE, 30), (CHANGE, 30), (CHANGE, 3)] {
        let endpoint = Endpoint::default();
        let broker = broker(&endpoint).visibility_timeout(Duration::from_secs(seconds));
        let consumer = Running::with(broker, Duration::from_secs(45), |consumer| consumer.batch(10));
        endpoint.add(["a"]);
        WAIT.until("the start", || consumer.status.get() == Status::Working)
            .await;
        sleep(Duration::from_secs(15)).await;
        endpoint.state().loses = Some(action);
        assert_stays(&consumer, Status::Working, action).await;
        assert_eq!(endpoint.state().loses, None);
        let counts = consumer.stop().await;
        assert_eq!(
            (counts.processed, counts.duplicates, counts.unconfirmed),
            (1, 0, 0),
            "{action}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn one_lost_ping_is_no_outage() {
    let endpoint = Endpoint::default();
    let consumer = Running::start(broker(&endpoint));
    consumer.inbox.pause().await.unwrap();
    WAIT.until("the pause", || consumer.status.get() == Status::Paused)
        .await;
    endpoint.state().loses = Some(SETTINGS);
    assert_stays(&consumer, Status::Paused, SETTINGS).await;
    assert_eq!(endpoint.state().loses, None);
}
