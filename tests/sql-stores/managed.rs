//! Servers that are far away, and passwords that expire.

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{ErrorKind, Inbox};
use inbox_test_support::{assert_few_round_trips, eventually};

use super::{pool, proxy};
use crate::database::{Database, Store, write_effect};

/// The pool has one connection, so no request overlaps with another.
pub(crate) async fn count_round_trips_of_check(database: &Database) {
    database.inbox().await;
    let (proxy, options) = proxy(database);
    let inbox = Inbox::new(Store::new(pool(options, 1).await), "billing").unwrap();
    assert_few_round_trips(&inbox, || proxy.round_trips()).await;
}

#[tokio::test]
async fn check_needs_few_round_trips() {
    count_round_trips_of_check(&Database::new(1).await).await;
}

/// The statement `expire` changes the user's password from `old` to `new`.
pub(crate) async fn renew_password_of_consumer(database: &Database, user: &str, expire: &str) {
    let (proxy, options) = proxy(database);
    let pool = pool(options.username(user).password("old"), 3).await;
    let inbox = Inbox::new(Store::new(pool.clone()), "billing").unwrap();
    let broker = MemoryBroker::new();
    let consumer = Consumer::new(broker.clone(), inbox.clone()).run(async |tx, _| write_effect(tx, "effect").await);
    let operator = async {
        broker.publish("orders", "before", "");
        broker.drained().await;
        database.run(expire).await;
        eventually("the server refuses the old password", async || {
            proxy.cut();
            inbox
                .probe()
                .await
                .is_err_and(|error| error.kind() == ErrorKind::Denied)
        })
        .await;
        broker.publish("orders", "after", "");
        pool.set_connect_options((*pool.connect_options()).clone().password("new"));
        eventually("the consumer continues", async || broker.unacknowledged() == 0).await;
    };
    tokio::select! {
        ended = Box::pin(consumer) => panic!("the consumer has ended: {ended:?}"),
        () = Box::pin(operator) => {}
    }
    assert_eq!(database.number("SELECT count(*) FROM effects").await, 2);
}
