//! On real servers, the status of each role changes once when an outage begins, and once when it ends.

use std::time::Duration;

use futures_util::future::join_all;
use inbox::nats::async_nats::jetstream::consumer::pull;
use inbox::nats::async_nats::{self, jetstream};
use inbox::nats::{JetStream, JetStreamPublisher};
use inbox::postgres::sqlx::postgres::PgPoolOptions;
use inbox::postgres::{PostgresInbox, PostgresTx};
use inbox::rabbitmq::{Endpoint, Queue, RabbitMq};
use inbox::{Consumer, Inbox, MessageId, NewMessage, Outbox, Status};
use inbox_system_tests::watch::{self, Parts, disturb};
use inbox_test_servers::{Nats, Postgres, Proxy, Stop, rabbitmq_url, unique_name};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

/// Longer than the time limit of a request to the store, so that requests both hang and fail.
const OUTAGE: Duration = Duration::from_secs(17);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Outage {
    Refused,
    Frozen,
    Restarted,
}

/// The ports of PostgreSQL and NATS.
#[derive(Clone, Copy)]
struct Ports([u16; 2]);

impl Ports {
    async fn connect(self) -> (PostgresInbox, jetstream::Context) {
        let [store, broker] = self.0;
        let url = format!("postgres://postgres@127.0.0.1:{store}/postgres");
        let pool = PgPoolOptions::new().connect(&url);
        let client = async_nats::connect(format!("nats://127.0.0.1:{broker}"));
        (
            PostgresInbox::new(pool.await.unwrap()),
            jetstream::new(client.await.unwrap()),
        )
    }
}

/// Starts a part in each role. Their messages arrive through `direct`.
async fn start(direct: Ports, disturbed: Ports) -> Parts {
    let (name, mut parts) = (unique_name(), Parts::default());
    let (store, context) = disturbed.connect().await;
    let inbox = |role| Inbox::new(store.clone(), format!("{name}-{role}")).unwrap();
    let config = jetstream::stream::Config {
        name: name.clone(),
        subjects: vec![format!("{name}.>")],
        ..Default::default()
    };
    let stream = context.create_stream(config).await.unwrap();
    inbox("paused").setup().await.unwrap();
    inbox("paused").pause().await.unwrap();
    for (role, usual, group) in [
        ("active", Status::Working, "active"),
        ("idle", Status::Working, "ordered"),
        ("standby", Status::StandingBy, "ordered"),
        ("paused", Status::Paused, "paused"),
    ] {
        let durable = pull::Config {
            durable_name: Some(group.into()),
            filter_subject: format!("{name}.{group}"),
            ..Default::default()
        };
        let broker = JetStream::new(stream.get_or_create_consumer(group, durable).await.unwrap()).unwrap();
        let mut consumer = Consumer::new(broker.context(context.clone()), inbox(group));
        if group == "ordered" {
            consumer = consumer.in_order_of_keys();
        }
        parts.consume((role, usual), consumer).await;
    }
    let relay = Outbox::new(&inbox("sender"))
        .unwrap()
        .relay(JetStreamPublisher::new(context));
    parts.add(("relay", Status::Working), relay.status(), relay.run()).await;

    // The relay publishes these for the active consumer.
    let sender = Inbox::new(direct.connect().await.0, format!("{name}-sender")).unwrap();
    parts.tasks.spawn(async move {
        let outbox = Outbox::new(&sender).unwrap();
        loop {
            let id = unique_name();
            let message = NewMessage::new(&id, "").unwrap().subject(format!("{name}.active"));
            let send = async |tx: &mut PostgresTx| outbox.send(tx, message.clone()).await;
            // This fails while its own server restarts.
            let _ = sender.process(MessageId::new(id).unwrap(), send).await;
            sleep(Duration::from_millis(300)).await;
        }
    });
    parts
}

#[tokio::test(flavor = "multi_thread")]
async fn each_role_changes_its_status_once_in_each_direction_on_postgres_and_jetstream() {
    let (postgres, nats) = (Postgres::start(), Nats::start());
    let (mut restarted_postgres, mut restarted_nats) = (Postgres::start(), Nats::start());
    let (steady, restarted) = (
        [postgres.port(), nats.port()],
        [restarted_postgres.port(), restarted_nats.port()],
    );
    let mut cases = Vec::new();
    for (server, down) in [Status::StoreUnavailable, Status::BrokerUnavailable]
        .into_iter()
        .enumerate()
    {
        for outage in [Outage::Refused, Outage::Frozen, Outage::Restarted] {
            let proxy = Proxy::before("127.0.0.1", steady[server]);
            let (mut direct, mut disturbed) = (Ports(steady), Ports(steady));
            disturbed.0[server] = proxy.port();
            if outage == Outage::Restarted {
                // Without a proxy, so that connections are really refused. Some drivers then try again by themselves.
                (direct.0[server], disturbed.0[server]) = (restarted[server], restarted[server]);
            }
            cases.push(async move { (start(direct, disturbed).await, down, outage, proxy) });
        }
    }
    let mut cases = join_all(cases).await;
    join_all(cases.iter_mut().map(|(parts, ..)| parts.begin())).await;

    block_in_place(|| {
        restarted_postgres.stop(Stop::Immediate);
        restarted_nats.kill();
    });
    for (.., outage, proxy) in &cases {
        disturb(proxy, *outage == Outage::Frozen, true);
    }
    let end = Instant::now() + OUTAGE;
    join_all(cases.iter_mut().map(|(parts, down, ..)| parts.until_down(*down, end))).await;

    for (.., outage, proxy) in &cases {
        disturb(proxy, *outage == Outage::Frozen, false);
    }
    let servers = tokio::task::spawn_blocking(move || {
        restarted_nats.start_again();
        restarted_postgres.start_again();
        (restarted_nats, restarted_postgres)
    });
    let recoveries = cases.iter_mut().map(async |(parts, down, outage, _)| {
        parts.assert_one_recovery(*down, &format!("{outage:?}")).await;
    });
    join_all(recoveries).await;
    servers.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_consumers_notice_outages_of_rabbitmq() {
    let url = rabbitmq_url();
    let (login, address) = url.split_once('@').unwrap();
    let (address, virtual_host) = address.split_once('/').unwrap_or((address, ""));
    let (host, port) = address.split_once(':').unwrap();
    let proxy = Proxy::before(host, port.parse().unwrap());
    let url = format!("{login}@127.0.0.1:{}/{virtual_host}?heartbeat=3", proxy.port());
    let broker = async || RabbitMq::connect(Endpoint::new(&url).unwrap(), Queue::classic(unique_name())).await;
    watch::idle_consumers_notice_outages(&proxy, broker().await.unwrap(), broker().await.unwrap()).await;
}
