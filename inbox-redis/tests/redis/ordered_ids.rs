//! Whether a group may begin with ordered ids.

use std::time::Duration;

use inbox_consumer::{Consumer, IdSource, MemoryBroker};
use inbox_core::{BoxError, Inbox, Result};
use inbox_redis::RedisInbox;
use inbox_redis::redis::cmd;
use inbox_test_servers::Redis;
use inbox_test_support::Logs;

use crate::Database;

/// Delivers one message, and returns how many were processed.
async fn deliver(inbox: &Inbox<RedisInbox>, ids: impl Into<IdSource>, retention: Option<Duration>) -> Result<u64> {
    let broker = MemoryBroker::new().ids(ids);
    broker.publish("orders", "order-17", "");
    let consumer = Consumer::new(broker.clone(), inbox.clone()).until(async move { broker.drained().await });
    let consumer = retention.into_iter().fold(consumer, Consumer::retention);
    let counts = Box::pin(consumer.run(async |_, _| Ok::<_, BoxError>(()))).await?;
    Ok(counts.processed)
}

#[tokio::test]
async fn group_with_records_is_refused_and_a_large_database_keeps_the_warning() {
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    let (warnings, _collecting) = Logs::warnings();
    let ids = || IdSource::header("Message-Id");
    assert_eq!(deliver(&database.inbox, ids(), None).await.unwrap(), 1);
    for retention in [None, Some(Duration::from_secs(86_400))] {
        let refusal = deliver(&database.inbox, ids().ordered(), retention).await.unwrap_err();
        assert!(refusal.to_string().contains("has run with unordered ids"), "{refusal}");
        assert_eq!(deliver(&database.inbox, ids(), retention).await.unwrap(), 0);
    }
    for (keys, expected) in [(1, 0), (220_000, 1)] {
        let fill = "for key = 1, ARGV[1] do redis.call('SET', key, '') end";
        let () = database.run(cmd("EVAL").arg((fill, 0, keys))).await;
        let new = database.inbox.for_group(format!("new-{keys}")).unwrap();
        assert_eq!(deliver(&new, ids().ordered(), None).await.unwrap(), 1);
        assert_eq!(warnings.count("code=ordered_ids_history_unknown"), expected);
    }
}
