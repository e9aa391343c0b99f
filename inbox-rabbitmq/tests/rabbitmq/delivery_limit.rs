//! Restarts on a quorum queue with RabbitMQ 4's default delivery limit.

use inbox_rabbitmq::Queue;
use inbox_rabbitmq::lapin::options::QueueDeclareOptions;
use inbox_rabbitmq::lapin::types::{AMQPValue, FieldTable};
use inbox_test_servers::unique_name;

use crate::restarts::{Ending, Restarts};
use crate::support::Orders;

async fn assert_nothing_is_lost(messages: u32, count: u32, ending: Ending) {
    for is_ordered in [false, true] {
        let mut orders = Orders::new(Queue::classic).await;
        orders.name = unique_name();
        orders.queue = Queue::existing_quorum(&orders.name);
        let mut arguments = FieldTable::default();
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        arguments.insert("x-delivery-limit".into(), 20.into());
        let (name, options) = (orders.name.as_str().into(), QueueDeclareOptions::durable());
        orders.channel.queue_declare(name, options, arguments).await.unwrap();
        orders.send_numbers(0..messages).await;
        let restarts = Restarts {
            messages,
            count,
            ending,
            is_ordered,
        };
        restarts
            .assert_nothing_is_lost(async |ids| orders.broker().await.ids(ids))
            .await;
    }
}

#[tokio::test]
async fn thirty_clean_restarts_lose_nothing() {
    assert_nothing_is_lost(60, 30, Ending::Clean).await;
}

#[tokio::test]
async fn twenty_five_crashes_lose_nothing() {
    assert_nothing_is_lost(40, 25, Ending::Crash).await;
}
