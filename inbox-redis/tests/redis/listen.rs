//! Wake-ups across processes.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox_core::{ConsumerGroup, Enqueued, ErrorKind, Inbox, NewMessage, Pending, Result, Transactions};
use inbox_redis::RedisInbox;
use inbox_test_servers::{Redis, redis_url, unique_name};
use inbox_test_support::OneMessage;
use tokio::task::JoinHandle;

use crate::{Database, WAIT, id, proxy_before};

struct Listener {
    calls: Arc<AtomicUsize>,
    task: JoinHandle<Result<()>>,
}

impl Listener {
    fn start(store: Arc<dyn Pending<Tx = inbox_redis::RedisTx>>, group: &str) -> Self {
        let (calls, group) = (Arc::new(AtomicUsize::new(0)), ConsumerGroup::new(group).unwrap());
        let counter = Arc::clone(&calls);
        let wake = move || {
            counter.fetch_add(1, Ordering::Relaxed);
        };
        let task = tokio::spawn(async move { store.listen(&group, &wake).await });
        Self { calls, task }
    }

    async fn until_called(&self, times: usize) {
        WAIT.eventually("a wake-up", async || self.calls.load(Ordering::Relaxed) >= times)
            .await;
        assert_eq!(self.calls.load(Ordering::Relaxed), times);
    }

    async fn end(self) -> Result<(), ErrorKind> {
        WAIT.eventually("the end of the listener", async || self.task.is_finished())
            .await;
        self.task.await.unwrap().map_err(|error| error.kind())
    }
}

async fn enqueue(inbox: &Inbox<RedisInbox>, name: &str, delay: Duration) {
    let mut tx = inbox.store().begin().await.unwrap();
    let message = NewMessage::new(name, "").unwrap().delay(delay);
    assert_eq!(inbox.enqueue(&mut tx, message).await.unwrap(), Enqueued::New);
    inbox.store().commit(tx).await.unwrap();
}

#[tokio::test]
async fn groups_share_a_connection_that_ends_with_the_last_listener() {
    let server = Redis::start(&Redis::DURABLE);
    let database = Database::on(&server.url()).await;
    let connections = || server.run("CLIENT LIST TYPE pubsub").matches("addr=").count() / 2;
    for protocol in ["resp2", "resp3"] {
        let url = format!("{}?protocol={protocol}", server.url());
        let patient = RedisInbox::builder().timeout(Duration::from_secs(120));
        let store = Arc::new(database.inbox_with(patient, &url).await.store().clone());
        let groups = ["a", "b"].map(|name| database.inbox.for_group(format!("{name}-{protocol}")).unwrap());
        let start = |group: usize| Listener::start(store.clone(), groups[group].group().as_str());
        let (a, b) = (start(0), start(1));
        a.until_called(1).await;
        b.until_called(1).await;
        assert_eq!(connections(), 1);

        enqueue(&groups[1], "later", Duration::from_secs(3600)).await;
        enqueue(&groups[0], "now", Duration::ZERO).await;
        a.until_called(2).await;
        b.until_called(1).await;
        assert!(groups[1].retry_checked(id("later")).await.unwrap());
        b.until_called(2).await;

        server.run("CLIENT KILL TYPE pubsub");
        assert_eq!([a.end().await, b.end().await], [Err(ErrorKind::Unavailable); 2]);
        let again = start(0);
        again.until_called(1).await;
        again.task.abort();
        WAIT.eventually("the end of the connection", async || connections() == 0)
            .await;
    }
}

#[tokio::test]
async fn silent_connection_is_noticed() {
    let database = Database::new().await;
    let (proxy, url) = proxy_before(&database.url);
    let builder = RedisInbox::builder()
        .prefix(&database.prefix)
        .timeout(Duration::from_secs(1));
    // On a busy machine, the short limit can pass too early.
    let listener = loop {
        let Ok(store) = builder.clone().connect(url.as_str()).await else {
            continue;
        };
        let listener = Listener::start(Arc::new(store), "group");
        let has_begun = || listener.calls.load(Ordering::Relaxed) > 0;
        WAIT.eventually("the listener", async || has_begun() || listener.task.is_finished())
            .await;
        if has_begun() {
            break listener;
        }
    };
    proxy.silence(true);
    assert_eq!(listener.end().await, Err(ErrorKind::Unavailable));
}

#[tokio::test]
async fn listener_of_shards_hears_each_of_them() {
    let builder = RedisInbox::builder().prefix(format!("{{{}}}:inbox", unique_name()));
    let shards = builder.connect_shards(&redis_url().parse().unwrap(), 2).await.unwrap();
    let listener = Listener::start(Arc::new(shards.clone()), "group");
    listener.until_called(2).await;
    for (calls, store) in (3..).zip(shards.stores()) {
        enqueue(&Inbox::new(store.clone(), "group").unwrap(), "a", Duration::ZERO).await;
        listener.until_called(calls).await;
    }
}

#[tokio::test]
async fn without_channels_or_their_commands_enqueuing_works_and_check_warns() {
    let usual = Redis::start(&Redis::DURABLE);
    let without = ["--rename-command", "PUBLISH", "", "--rename-command", "SUBSCRIBE", ""];
    let without = Redis::start(&[&Redis::DURABLE[..], &without].concat());
    for (server, rules) in [(&usual, "resetchannels"), (&usual, "&* -@pubsub"), (&without, "&*")] {
        let database = Database::on(&server.url()).await;
        let name = &database.prefix;
        database
            .run_words(&format!("ACL SETUSER {name} on >secret ~* +@all {rules}"))
            .await;
        database.run_words("ACL LOG RESET").await;
        let url = server.url().replace("//", &format!("//{name}:secret@"));
        let inbox = database
            .inbox_with(RedisInbox::builder().timeout(Duration::from_secs(120)), &url)
            .await;

        enqueue(&inbox, "a", Duration::ZERO).await;
        assert_eq!(
            inbox
                .store()
                .take(inbox.group(), 9, Duration::ZERO)
                .await
                .unwrap()
                .len(),
            1
        );
        let health = inbox_core::Upkeep::check(inbox.store()).await.unwrap();
        assert!(
            health.is_healthy() && health.to_string().contains("PUBLISH"),
            "{rules}: {health}"
        );
        assert!(!server.run("ACL LOG").contains(name), "{rules}");
        let listener = Listener::start(Arc::new(inbox.store().clone()), "group");
        assert_eq!(listener.end().await, Ok(()), "{rules}");
    }
}

#[tokio::test]
async fn subscriptions_end_after_their_listeners() {
    let server = Redis::start(&Redis::DURABLE);
    let store = Arc::new(RedisInbox::connect(server.url()).await.unwrap());
    let channels = || server.run("PUBSUB CHANNELS").lines().count();
    let lasting = Listener::start(store.clone(), "lasting");
    for tenants in [5, 50] {
        let start = |tenant| Listener::start(store.clone(), &format!("tenant-{tenant}"));
        let listeners: Vec<Listener> = (0..tenants).map(start).collect();
        WAIT.until("all listen", || channels() == tenants + 1).await;
        for listener in listeners {
            listener.task.abort();
        }
        WAIT.until("one subscription is left", || channels() == 1).await;
    }
    assert!(!lasting.task.is_finished());
}

#[tokio::test]
async fn listeners_work_for_a_user_who_may_not_unsubscribe() {
    let server = Redis::start(&Redis::DURABLE);
    server.run("ACL SETUSER default -unsubscribe");
    let store = Arc::new(RedisInbox::connect(server.url()).await.unwrap());
    let [lasting, ending] = ["lasting", "ending"].map(|group| Listener::start(store.clone(), group));
    let calls = |listener: &Listener| listener.calls.load(Ordering::Relaxed);
    WAIT.until("both listen", || calls(&lasting) + calls(&ending) == 2)
        .await;
    ending.task.abort();
    WAIT.until("the server refuses", || server.run("ACL LOG").contains("unsubscribe"))
        .await;
    server.run("PUBLISH inbox:due:lasting now");
    WAIT.until("the other one wakes", || calls(&lasting) == 2).await;
}
