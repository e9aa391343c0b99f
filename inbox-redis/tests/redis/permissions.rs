//! Users who lack a command or a key.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{
    BoxError, Checkpoints, Delivery, ErrorKind, Inbox, Message, Outcome, Pending, PendingMessage, PendingState, Purge,
    Risk, Transactions, Upkeep,
};
use inbox_redis::redis::cmd;
use inbox_redis::{RedisInbox, RedisTx};
use inbox_test_servers::Redis;
use inbox_test_support::{OneMessage, OutageGauge};

use crate::lanes::{from_lane, park};
use crate::{Database, WAIT, id};

/// What a consumer needs.
const COMMANDS: &str = "watch unwatch multi exec time get mget set del exists persist pexpire eval hget hmget hset \
                        hincrby zadd zrem zscore zcard zrange zrangebyscore sadd srem";
const CATEGORIES: &str = "@all @read @write @transaction @scripting @string @hash @set @sortedset @keyspace";

/// The keys of an inbox, after its prefix.
const KEYS: [&str; 17] = [
    "????????-*",
    "schema",
    "absent",
    "probe",
    "groups",
    "pending:*",
    "answer:*",
    "order:*",
    "created:*",
    "created-*",
    "waiting:*",
    "lane:*",
    "lanes:*",
    "running:*",
    "leased:*",
    "dead:*",
    "discarded:*",
];

/// A user whose name is also the prefix of an inbox.
struct User {
    database: Database,
    url: String,
    inbox: Inbox<RedisInbox>,
}

impl User {
    async fn new(server: &Redis) -> Self {
        let database = Database::on(&server.url()).await;
        let name = &database.prefix;
        database
            .run_words(&format!("ACL SETUSER {name} on >secret ~* &* +@all"))
            .await;
        let url = server.url().replace("//", &format!("//{name}:secret@"));
        let patient = RedisInbox::builder().timeout(Duration::from_secs(60));
        let store = patient.prefix(name).connect(url.as_str()).await.unwrap();
        let inbox = Inbox::new(store, "group").unwrap();
        Self { database, url, inbox }
    }

    /// Changes the user's rules. `~` stands for the inbox's prefix.
    async fn change(&self, rules: &str) {
        let name = &self.database.prefix;
        let rules = rules.replace('~', &format!("~{name}:"));
        self.database.run_words(&format!("ACL SETUSER {name} {rules}")).await;
    }
}

/// Returns rules that each take one permission away.
fn revocations() -> Vec<String> {
    let commands = COMMANDS.split(' ').chain(CATEGORIES.split(' '));
    let keys = KEYS.map(|missing| {
        let others = KEYS.iter().filter(|key| **key != missing);
        others.fold("resetkeys ~effect:* ~extended:* ~check".to_owned(), |rules, key| {
            format!("{rules} ~{key}")
        })
    });
    let commands = commands.map(|name| format!("-{name}"));
    commands.chain(keys).chain(["resetkeys %R~*".into()]).collect()
}

#[tokio::test]
async fn check_reports_each_missing_permission() {
    let server = Redis::start(&Redis::DURABLE);
    let user = User::new(&server).await;
    for rules in revocations().into_iter().chain(["-hstrlen".into(), "-smembers".into()]) {
        user.change(&rules).await;
        let health = user.inbox.check().await.unwrap();
        assert!(!health.is_healthy(), "{rules}: {health}");
        assert!(health.to_string().contains("allow this user"), "{rules}: {health}");
        user.change("resetkeys ~* +@all").await;
    }
    assert_eq!(user.inbox.check().await.unwrap().to_string(), "healthy");
    user.change("-dbsize").await;
    let health = user.inbox.check().await.unwrap();
    assert!(health.is_healthy() && health.to_string().contains("DBSIZE"), "{health}");
}

/// The commands are those that the guide lists.
#[tokio::test]
async fn least_permissions_that_check_accepts_are_enough() {
    let server = Redis::start(&Redis::DURABLE);
    let user = User::new(&server).await;
    let commands = COMMANDS.replace(' ', " +");
    let rules = format!("resetkeys ~* -@all +{commands} +discard +hstrlen +smembers +info +scan +incrby");
    user.change(&rules).await;
    let inbox = &user.inbox;
    let health = inbox.check().await.unwrap();
    assert!(health.is_healthy(), "{health}");
    inbox.setup().await.unwrap();

    let broker = MemoryBroker::new();
    for message in ["a", "a", "fails", "b"] {
        broker.publish("orders", message, "");
    }
    let consumer = Consumer::new(broker.clone(), inbox.clone())
        .in_order_of(|_| "key".into())
        .attempts(1)
        .until(async move { broker.drained().await });
    let run = consumer.run(async |_, message: &Message| match &*message.original_id {
        "fails" => Err(BoxError::from("fails")),
        _ => Ok(()),
    });
    assert_eq!(run.await.unwrap().dead, 1);
    assert_eq!(inbox.list_pending(PendingState::Dead, None, 9).await.unwrap().len(), 1);
    assert!(inbox.store().groups().await.unwrap().contains(inbox.group()));
    let key = inbox.key(id("fails"));
    assert!(inbox.store().discard(&key).await.unwrap());
    assert!(inbox.store().forget(&key).await.unwrap());
    park(inbox, &[("urgent", "high", None)]).await;
    assert_eq!(inbox.store().lanes(inbox.group(), None, 9).await.unwrap(), ["high"]);
    let taken = inbox.store().take_batch(inbox.group(), &from_lane("high")).await;
    assert_eq!(taken.unwrap().messages.len(), 1);

    let (store, group) = (inbox.store(), inbox.group());
    for text in [Some("1"), None] {
        let read = store.read_checkpoints(group, "").await.unwrap();
        assert!(store.swap_checkpoint(group, read.swap("a", text)).await.unwrap());
    }
}

#[tokio::test]
async fn user_who_may_not_use_checkpoints_is_warned_and_works_without_them() {
    let server = Redis::start(&Redis::DURABLE);
    let user = User::new(&server).await;
    let accepting = RedisInbox::builder().accept_risk(Risk::NonAtomicCommit);
    let (inbox, old_keys) = (&user.database.inbox_with(accepting, &user.url).await, KEYS.join(" ~"));
    let without_keys = format!("resetkeys ~effect:* ~extended:* ~check ~{old_keys}");
    for rules in ["-info", &without_keys] {
        user.change(rules).await;
        inbox.setup().await.unwrap();
        let health = inbox.check().await.unwrap();
        assert!(
            health.is_healthy() && health.to_string().contains("without checkpoints"),
            "{health}"
        );
        assert_eq!(
            inbox.checkpoints().await.unwrap_err().kind(),
            ErrorKind::Denied,
            "{rules}"
        );
        assert!(user.database.process(inbox, "a").await.is_ok());
        assert!(inbox.forget(id("a")).await.unwrap());
        inbox.purge_with(Purge::everything(), |_| ()).await.unwrap();
        user.change("+info").await;
    }
}

#[tokio::test]
async fn consumer_stops_or_waits_without_a_permission() {
    let server = Redis::start(&Redis::DURABLE);
    let rows = revocations()
        .into_iter()
        .flat_map(|rules| [(rules.clone(), true), (rules, false)]);
    let revoke = |(rules, is_at_start)| Box::pin(revoke(&server, rules, is_at_start));
    stream::iter(rows).for_each_concurrent(16, revoke).await;
}

/// Revokes a permission before the consumer starts, or while its first handler runs.
async fn revoke(server: &Redis, rules: String, is_at_start: bool) {
    let row = format!("{rules}, at the start: {is_at_start}");
    let user = User::new(server).await;
    let broker = MemoryBroker::new();
    for message in ["a", "a", "fails once", "b"] {
        broker.publish("orders", message, "");
    }
    if is_at_start {
        user.change(&rules).await;
    }
    let (is_revoked, has_failed) = (AtomicBool::new(is_at_start), AtomicBool::new(false));
    let pause = Duration::from_millis(100);
    let consumer = Consumer::new(broker.clone(), user.inbox.clone())
        .attempts(u32::MAX)
        .backoff(pause, pause)
        .until(std::future::pending());
    let run = consumer.run(async |tx: &mut RedisTx, message: &Message| {
        if !is_revoked.swap(true, Ordering::Relaxed) {
            user.change(&rules).await;
        }
        if message.original_id == "fails once" && !has_failed.swap(true, Ordering::Relaxed) {
            return Err(BoxError::from("fails once"));
        }
        tx.pipe().incr(user.database.effect(&message.original_id), 1);
        Ok(())
    });
    let gauge = OutageGauge::default();
    let run = gauge.clone().record(run);
    let effects = async || {
        let keys = ["a", "fails once", "b"].map(|message| user.database.effect(message));
        user.database.run::<Vec<Option<u64>>>(cmd("MGET").arg(&keys)).await
    };
    let repair = async {
        let is_done = async || broker.unacknowledged() == 0 && !effects().await.contains(&None);
        // A consumer that runs needs some keys only after an outage.
        let is_noticed = async || gauge.is_up() || is_done().await;
        WAIT.eventually(&format!("the outage of {row}"), is_noticed).await;
        user.change("resetkeys ~* +@all").await;
        WAIT.eventually(&format!("the effects of {row}"), is_done).await;
        WAIT.eventually(&format!("the recovery of {row}"), async || !gauge.is_up())
            .await;
        assert_eq!(effects().await, [Some(1); 3], "{row}");
    };
    tokio::select! {
        () = repair => {}
        result = run => {
            let error = result.unwrap_err();
            // The server wraps its refusal of `EXEC` in another error.
            let is_denied = error.kind() == ErrorKind::Denied || error.to_string().contains("NOPERM");
            assert!(is_at_start && is_denied, "{row}: {error}");
        }
    }
}

/// Redis does not undo the first commands of a script if it refuses a later one.
#[tokio::test]
async fn message_is_never_parked_halfway() {
    let server = Redis::start(&Redis::DURABLE);
    let user = User::new(&server).await;
    let (inbox, store) = (&user.inbox, user.inbox.store());
    let mut tx = store.begin().await.unwrap();
    assert!(
        inbox
            .try_claim(&mut tx, Delivery::from(id("a")))
            .await
            .unwrap()
            .is_new()
    );
    let pending = PendingMessage::new(inbox.group().clone(), Message::new(id("a"), ""), PendingState::Waiting);
    assert!(store.park(&mut tx, &pending, Duration::ZERO).await.unwrap());
    user.change("-zadd").await;
    let error = store.commit(tx).await.unwrap_err();
    user.change("+zadd").await;
    let outcome = user.database.process(inbox, "a").await;
    assert!(matches!(outcome, Ok(Outcome::Processed(()))), "{error}: {outcome:?}");
}

/// Without `MULTI`, Redis runs each command at once.
#[tokio::test]
async fn user_who_may_not_begin_a_transaction_writes_nothing() {
    let server = Redis::start(&Redis::DURABLE);
    let user = User::new(&server).await;
    user.change("-multi").await;
    let error = user.database.process(&user.inbox, "a").await.unwrap_err();
    assert!(error.to_string().contains("multi"), "{error}");
    assert_eq!(user.database.count_effects("a").await, 0);
}
