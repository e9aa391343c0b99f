//! A FIFO queue's groups as ordering keys.

use std::time::Duration;

use inbox_consumer::Consumer;
use inbox_core::{BoxError, Inbox, MemoryInbox, Message};
use inbox_sqs::Sqs;
use inbox_test_servers::unique_name;
use tokio::time::{sleep, timeout};

use crate::support::{FIFO, Orders, message, publish, receive};
use crate::{aws, kills};

const KEYS: usize = 5;
const ROUNDS: u8 = 20;

#[tokio::test]
async fn the_group_of_another_producer_is_the_key() {
    let orders = Orders::new(FIFO).await;
    let stale = aws_sdk_sqs::types::MessageAttributeValue::builder().data_type("String");
    let request = (orders.client.send_message().queue_url(&orders.url).message_body("250"))
        .message_attributes(Message::KEY_HEADER, stale.string_value("forwarded").build().unwrap())
        .message_group_id("customer-7")
        .message_deduplication_id(unique_name());
    request.send().await.unwrap();
    let got = receive(&orders.broker(), 1).await.remove(0).message;
    assert_eq!(got.ordering_key().as_deref(), Some("customer-7"));
}

#[tokio::test(flavor = "multi_thread")]
async fn two_consumers_keep_the_order_of_each_group_while_handlers_fail() {
    let orders = Orders::new(FIFO).await;
    for round in 0..ROUNDS {
        let with_key = |key: usize| {
            let mut message = message(&format!("{key}-{round}"), [round]);
            message.headers.push(Message::KEY_HEADER, key.to_string());
            message
        };
        publish(&orders.publisher(), &(0..KEYS).map(with_key).collect::<Vec<_>>()).await;
    }
    let store = MemoryInbox::with_state(vec![Vec::new(); KEYS]);
    let consume = async || {
        let (inbox, store) = (Inbox::new(store.clone(), "billing").unwrap(), store.clone());
        let done = async move {
            while store.state(|keys| keys.concat().len()) < KEYS * usize::from(ROUNDS) {
                sleep(Duration::from_millis(20)).await;
            }
        };
        let consumer = Consumer::new(orders.broker(), inbox).concurrency(3);
        let consumer = consumer.backoff(Duration::from_millis(20), Duration::from_millis(20));
        let run = consumer.until(done).run(async |tx, message| {
            let (key, round): (usize, _) = (message.ordering_key().unwrap().parse()?, message.payload[0]);
            if round % 7 == 1 && message.attempt == 1 {
                return Err("the first attempt fails".into());
            }
            tx.apply(move |keys| keys[key].push(round));
            Ok::<_, BoxError>(())
        });
        assert_eq!(run.await.unwrap().out_of_order, 0);
    };
    let both = Box::pin(async { tokio::join!(consume(), consume()) });
    timeout(Duration::from_secs(150), both).await.unwrap();
    store.state(|keys| assert_eq!(*keys, vec![(0..ROUNDS).collect::<Vec<_>>(); KEYS]));
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_stay_in_order_through_failures_a_kill_and_dead_letters() {
    if let Some([port, url]) = kills::child_arguments() {
        let broker = Sqs::new(aws::sqs(port.parse().unwrap()), url).unwrap();
        return kills::consume(broker).await;
    }
    let orders = Orders::new(FIFO).await;
    for message in kills::messages(&orders.name) {
        publish(&orders.publisher(), &[message]).await;
    }
    let test = "order::groups_stay_in_order_through_failures_a_kill_and_dead_letters";
    kills::check(test, [&orders.proxy.port().to_string(), &orders.url]).await;
}
