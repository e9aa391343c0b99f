//! An outcome lasts as long as its record.

use std::time::Duration;

use inbox_core::{Inbox, InboxStore, Pending, Transactions};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::Redis;
use inbox_test_support::OneMessage;

use crate::lanes::park;
use crate::{Database, id};

const HOUR: Duration = Duration::from_secs(3_600);

async fn write_outcome(inbox: &Inbox<RedisInbox>, tx: &mut RedisTx, name: &str) {
    let key = inbox.key(id(name));
    inbox.store().write_outcome(tx, &key, b"canceled").await.unwrap();
}

/// Returns the TTLs of a message's record and answer, in started hours. Redis's -1 is no TTL, and -2 is no key.
async fn hours_left(database: &Database, name: &str) -> [i64; 2] {
    let mut hours = [0; 2];
    for (hours, kind) in hours.iter_mut().zip(["", "answer:"]) {
        let key = format!("{}:{kind}{}:group", database.prefix, id(name));
        let seconds: i64 = database.run(cmd("TTL").arg(key)).await;
        *hours = if seconds < 0 {
            seconds
        } else {
            (seconds + 3_599) / 3_600
        };
    }
    hours
}

#[tokio::test]
async fn outcome_expires_with_its_record() {
    for (builder, new_ttl) in [(RedisInbox::builder(), -1), (RedisInbox::builder().retention(HOUR), 1)] {
        let database = Database::new().await;
        let inbox = &database.inbox_with(builder, &database.url).await;
        let store = inbox.store();
        park(inbox, &[("before", "", None), ("after", "high", None)]).await;
        assert!(database.process(inbox, "processed").await.is_ok());
        let record = store.key(inbox.group(), id("processed"));
        database.run_words(&format!("EXPIRE {record} 18000")).await;

        let mut tx = store.begin().await.unwrap();
        write_outcome(inbox, &mut tx, "before").await;
        for name in ["before", "after"] {
            assert!(
                store
                    .replace(&mut tx, &inbox.key(id(name)), None)
                    .await
                    .unwrap()
                    .is_some()
            );
        }
        assert!(inbox.try_claim(&mut tx, id("claimed")).await.unwrap().is_new());
        for name in ["after", "claimed", "processed", "unknown"] {
            write_outcome(inbox, &mut tx, name).await;
        }
        store.commit(tx).await.unwrap();

        for name in ["before", "after", "claimed"] {
            assert_eq!(hours_left(&database, name).await, [new_ttl; 2], "{name}");
        }
        assert_eq!(hours_left(&database, "processed").await, [5, 5]);
        assert_eq!(hours_left(&database, "unknown").await, [-2, -2]);
    }
}

#[tokio::test]
async fn user_who_may_not_read_ttls_writes_outcomes() {
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    database.run_words("ACL SETUSER default -pttl").await;
    let builder = RedisInbox::builder().retention(HOUR);
    let inbox = &database.inbox_with(builder, &database.url).await;
    let mut tx = inbox.store().begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id("a")).await.unwrap().is_new());
    write_outcome(inbox, &mut tx, "a").await;
    inbox.store().commit(tx).await.unwrap();
    assert_eq!(hours_left(&database, "a").await, [1, 1]);
}

#[tokio::test]
async fn failed_commit_leaves_no_outcome() {
    let database = Database::new().await;
    let (inbox, store) = (&database.inbox, database.inbox.store());
    park(inbox, &[("a", "", None)]).await;
    let taken = store.take(inbox.group(), 1, HOUR).await.unwrap().remove(0);
    let mut tx = store.begin().await.unwrap();
    let settled = store.settle(&mut tx, &taken.key(), taken.message.token).await;
    assert!(settled.unwrap().is_some());
    write_outcome(inbox, &mut tx, "a").await;
    tx.pipe().incr(database.effect("a"), "not a number");
    assert!(!store.commit(tx).await.unwrap_err().may_have_effects());
    assert_eq!(hours_left(&database, "a").await, [-1, -2]);
    assert_eq!(inbox.find_pending(id("a")).await.unwrap().unwrap().notes, "");
}
