//! Which failures of a publication make a dead letter, and which let the message wait.

use std::time::Duration;

use inbox_consumer::{Outbox, Publisher};
use inbox_core::{ErrorKind, Inbox, MemoryInbox, NewMessage, Transactions};
use inbox_sqs::{SnsPublisher, SqsPublisher};
use tokio::time::{Instant, sleep};

use crate::endpoint::{ARN, Endpoint, Entry, PUBLISH, Reply, SEND, URL};
use crate::support::{BROKEN, DENIED, EXPIRED, MISSING, THROTTLED};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Published,
    Waits,
    Dead,
}
use Fate::{Dead, Published, Waits};

/// Publishes messages with these payloads, and returns what a relay would do with each.
async fn fates(publisher: &impl Publisher, payloads: &[&str]) -> Vec<Fate> {
    let message =
        |(number, payload): (usize, &&str)| NewMessage::new(format!("id-{number}"), *payload).unwrap().message;
    let messages: Vec<_> = payloads.iter().enumerate().map(message).collect();
    let start = Instant::now();
    let results = publisher.publish(&messages.iter().collect::<Vec<_>>()).await;
    assert!(start.elapsed() < Duration::from_secs(15));
    let fates = results.into_iter().map(|result| match result {
        Ok(()) => Published,
        Err(error) if error.kind() == ErrorKind::InvalidInput => Dead,
        Err(_) => Waits,
    });
    fates.collect()
}

fn to_queue(endpoint: &Endpoint) -> SqsPublisher {
    SqsPublisher::new(endpoint.sqs(), URL).unwrap()
}

fn to_topic(reply: Reply) -> SnsPublisher {
    let endpoint = Endpoint::default();
    endpoint.state().replies.insert(PUBLISH, reply);
    SnsPublisher::new(endpoint.sns(), ARN).unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_part_of_a_batch_for_a_queue_has_its_own_result() {
    let endpoint = Endpoint::default();
    let script = [
        ("b", Entry::Fails("InternalError")),
        ("c", Entry::Fails("InvalidMessageContents")),
        ("d", Entry::Unlisted),
        // The sender's fault, but not the message's.
        ("e", Entry::Fails("KMS.AccessDeniedException")),
        ("f", Entry::Fails("RequestThrottled")),
    ];
    (endpoint.state().entries).extend(script.map(|(body, entry)| (body, [entry; 3].into())));
    let fates = fates(&to_queue(&endpoint), &["a", "b", "c", "d", "e", "f"]).await;
    assert_eq!(fates, [Published, Waits, Dead, Waits, Waits, Waits]);
    assert_eq!(endpoint.state().messages[0].body, "a");
}

#[tokio::test(start_paused = true)]
async fn one_message_that_fails_its_whole_batch_is_found() {
    let endpoint = Endpoint::default();
    endpoint.state().longest_body = Some(1_024);
    let fates = fates(&to_queue(&endpoint), &["a", &"x".repeat(2_000), "c"]).await;
    assert_eq!(fates, [Published, Dead, Published]);
    assert_eq!(endpoint.state().messages.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn messages_share_requests() {
    let endpoint = Endpoint::default();
    assert_eq!(fates(&to_queue(&endpoint), &["250"; 95]).await, [Published; 95]);
    assert_eq!(endpoint.requests(SEND), 10);
}

#[tokio::test(start_paused = true)]
async fn no_failure_of_the_queue_makes_a_dead_letter() {
    for reply in [THROTTLED, EXPIRED, DENIED, BROKEN, MISSING, Reply::Silence] {
        let endpoint = Endpoint::default();
        endpoint.state().replies.insert(SEND, reply.clone());
        // More than are sent at a time.
        assert_eq!(
            fates(&to_queue(&endpoint), &["250"; 331]).await,
            [Waits; 331],
            "{reply:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn each_part_of_a_batch_for_a_topic_has_its_own_result() {
    let failed = |id, code| format!("<member><Id>{id}</Id><Code>{code}</Code><SenderFault>true</SenderFault></member>");
    let answer = format!(
        "<PublishBatchResponse><PublishBatchResult><Successful><member><Id>2</Id></member></Successful>\
         <Failed>{}{}</Failed></PublishBatchResult></PublishBatchResponse>",
        failed(1, "InvalidParameter"),
        failed(0, "KMSThrottling"),
    );
    let endpoint = Endpoint::default();
    endpoint.state().replies.insert(PUBLISH, Reply::Xml(200, answer));
    let publisher = SnsPublisher::new(endpoint.sns(), ARN).unwrap();
    // That answer does not fit the further tries, which have fewer entries.
    let fall_silent = async {
        sleep(Duration::from_millis(50)).await;
        endpoint.state().replies.insert(PUBLISH, Reply::Silence);
    };
    let (fates, ()) = tokio::join!(fates(&publisher, &["250"; 4]), fall_silent);
    assert_eq!(fates, [Waits, Dead, Published, Waits]);
}

#[tokio::test(start_paused = true)]
async fn no_failure_of_the_topic_makes_a_dead_letter() {
    let refusing = |status, code| {
        let error = format!("<ErrorResponse><Error><Type>Sender</Type><Code>{code}</Code></Error></ErrorResponse>");
        to_topic(Reply::Xml(status, error))
    };
    for (status, code) in [
        (400, "InvalidParameter"),
        (400, "ValidationException"),
        (400, "KMSDisabled"),
        (500, "InternalError"),
        (403, "AuthorizationError"),
        (403, "ExpiredToken"),
        (404, "NotFound"),
        (429, "Throttled"),
    ] {
        assert_eq!(fates(&refusing(status, code), &["250"]).await, [Waits], "{code}");
    }
    let large = "x".repeat(300_000);
    for code in ["InvalidParameter", "ValidationException", "BatchRequestTooLong"] {
        assert_eq!(fates(&refusing(400, code), &[&large]).await, [Dead], "{code}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_entry_is_sent_again_without_the_others() {
    let endpoint = Endpoint::default();
    endpoint
        .state()
        .entries
        .insert("b", [Entry::Fails("InternalError")].into());
    assert_eq!(fates(&to_queue(&endpoint), &["a", "b", "c"]).await, [Published; 3]);
    let bodies: String = endpoint.state().messages.iter().map(|message| &*message.body).collect();
    assert_eq!(bodies, "cab");
}

#[tokio::test(start_paused = true)]
async fn subjects_of_one_queue_share_their_requests() {
    for count in [20, 200] {
        let endpoint = Endpoint::default();
        let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
        let outbox = Outbox::new(&inbox).unwrap();
        let mut tx = inbox.store().begin().await.unwrap();
        for number in 0..count {
            let event = NewMessage::new(number.to_string(), "250").unwrap();
            outbox
                .send(&mut tx, event.subject(format!("orders.{number}.paid")))
                .await
                .unwrap();
        }
        inbox.store().commit(tx).await.unwrap();
        let relay = tokio::spawn(outbox.relay(to_queue(&endpoint)).run());
        outbox.drained().await.unwrap();
        relay.abort();
        assert_eq!(endpoint.state().messages.len(), count);
        let requests = endpoint.requests(SEND);
        assert!(requests <= count / 10 + 3, "{requests} for {count}");
    }
}
