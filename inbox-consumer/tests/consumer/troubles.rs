//! The troubles that operators must learn of, for the tests of logs and metrics.

use std::time::Duration;

use inbox_consumer::{Broker, DeliveryOrder};
use inbox_core::{BoxError, Message};
use tokio::time::sleep;

use crate::order::key;
use crate::store::{Setup, Tx, handle};

const SECOND: Duration = Duration::from_secs(1);

/// Lets one message be overtaken, one lose its lease, and one be refused by the store.
pub(crate) async fn cause_each_once() {
    let setup = Setup::new();
    setup.publish(["a 0", "a 1"]);
    let _lost = setup.broker.fetch(1).await.unwrap();
    let unordered = crate::brokers::consumer(&setup, DeliveryOrder::Unknown, 60);
    unordered.in_order_of(key).run(handle).await.unwrap();

    let setup = Setup::new();
    setup.publish(["slow"]);
    let slow = async |_: &Message| {
        sleep(40 * SECOND).await;
        Ok::<_, BoxError>(())
    };
    let consumer = setup.consumer().prepare(slow).leased(10 * SECOND);
    let run = consumer.run(async |tx: &mut Tx, message: &Message, (): &()| handle(tx, message).await);
    let outage = async {
        sleep(SECOND).await;
        setup.store().set_down(true);
        sleep(20 * SECOND).await;
        setup.store().set_down(false);
    };
    tokio::join!(run, outage).0.unwrap();

    let setup = Setup::new();
    setup.publish(["bad huge"]);
    setup.consumer().until(sleep(SECOND)).run(handle).await.unwrap();
}
