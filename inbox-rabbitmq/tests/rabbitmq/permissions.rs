//! Revokes each permission that a consumer or a relay needs, before its start and while it runs.

use std::time::Duration;

use futures_util::future::join_all;
use inbox_consumer::{Consumer, Outbox};
use inbox_core::{BoxError, ErrorKind, Inbox, MemoryInbox, MessageId, Result};
use inbox_rabbitmq::{Endpoint, Queue, RabbitMq, RabbitMqPublisher};
use inbox_test_support::Logs;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::sleep;
use tracing::instrument::WithSubscriber;

use crate::server::SERVER;
use crate::support::{Orders, WAIT, assert_says};

const EXCHANGE: &str = "amq.direct";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Role {
    Consumer,
    Relay,
}

#[derive(Debug, Clone, Copy)]
enum Permission {
    Login,
    VirtualHost,
    ConfigureQueue,
    ConfigureLock,
    WriteQueue,
    WriteExchange,
    ReadQueue,
    ReadExchange,
}

const NEEDS: [(Role, Permission); 10] = [
    (Role::Consumer, Permission::Login),
    (Role::Consumer, Permission::VirtualHost),
    (Role::Consumer, Permission::ConfigureQueue),
    (Role::Consumer, Permission::ConfigureLock),
    (Role::Consumer, Permission::WriteQueue),
    (Role::Consumer, Permission::ReadQueue),
    (Role::Consumer, Permission::ReadExchange),
    (Role::Relay, Permission::Login),
    (Role::Relay, Permission::VirtualHost),
    (Role::Relay, Permission::WriteExchange),
];

/// A user, its queue and its consumer group, which all have the same name.
struct Row {
    role: Role,
    permission: Permission,
    orders: Orders,
    inbox: Inbox<MemoryInbox<u32>>,
    logs: Logs,
}

impl Row {
    async fn new((role, permission): (Role, Permission)) -> Self {
        let orders = Orders::new(|name| Queue::classic(&name).bind(EXCHANGE, &name)).await;
        Self {
            role,
            permission,
            inbox: Inbox::new(MemoryInbox::with_state(0), &*orders.name).unwrap(),
            orders,
            logs: Logs::default(),
        }
    }

    /// Returns a call of the server's user database.
    fn call(&self, function: &str, arguments: &[&str]) -> String {
        let all = [&[&*self.orders.name], arguments, &["test"]].concat();
        let all: Vec<_> = all.iter().map(|text| format!("<<{text:?}>>")).collect();
        format!("rabbit_auth_backend_internal:{function}({})", all.join(", "))
    }

    /// Gives the user only what the guide asks for.
    fn grant(&self) -> String {
        [self.call("change_password", &["right"]), self.permit(None)].join(", ")
    }

    fn revoke(&self) -> String {
        match self.permission {
            Permission::Login => self.call("change_password", &["wrong"]),
            Permission::VirtualHost => self.call("clear_permissions", &["/"]),
            other => self.permit(Some(other)),
        }
    }

    fn permit(&self, except: Option<Permission>) -> String {
        let (queue, lock) = (&*self.orders.name, &*format!("{}.inbox-lock", self.orders.name));
        let names: [&[&str]; 3] = match (self.role, except) {
            (Role::Relay, None) => [&[], &[EXCHANGE], &[]],
            (Role::Relay, Some(_)) => [&[], &[], &[]],
            (_, Some(Permission::ConfigureQueue)) => [&[lock], &[queue], &[queue, EXCHANGE]],
            (_, Some(Permission::ConfigureLock)) => [&[queue], &[queue], &[queue, EXCHANGE]],
            (_, Some(Permission::WriteQueue)) => [&[queue, lock], &[], &[queue, EXCHANGE]],
            (_, Some(Permission::ReadQueue)) => [&[queue, lock], &[queue], &[EXCHANGE]],
            (_, Some(Permission::ReadExchange)) => [&[queue, lock], &[queue], &[queue]],
            _ => [&[queue, lock], &[queue], &[queue, EXCHANGE]],
        };
        let [configure, write, read] = names.map(|names| format!("^({})$", names.join("|")));
        self.call("set_permissions", &["/", &configure, &write, &read])
    }

    const fn cause(&self) -> &'static str {
        match self.permission {
            Permission::VirtualHost => "NOT_ALLOWED",
            _ => "ACCESS_REFUSED",
        }
    }

    fn start(&self) -> JoinHandle<Result<()>> {
        let url = format!(
            "amqp://{}:right@127.0.0.1:{}",
            self.orders.name,
            self.orders.proxy.port()
        );
        let (endpoint, queue) = (Endpoint::new(&url).unwrap(), self.orders.queue.clone());
        let (role, inbox) = (self.role, self.inbox.clone());
        let run = async move {
            if role == Role::Relay {
                let publisher = RabbitMqPublisher::new(endpoint).exchange(EXCHANGE);
                return Outbox::new(&inbox)?.relay(publisher).run().await.map(drop);
            }
            let consumer = Consumer::new(RabbitMq::connect(endpoint, queue).await?, inbox);
            let run = consumer.in_order_of(|_| "key".into()).run(async |tx, _| {
                tx.apply(|count| *count += 1);
                Ok::<_, BoxError>(())
            });
            run.await.map(drop)
        };
        tokio::spawn(run.with_subscriber(self.logs.subscriber(&[("", tracing::Level::WARN)])))
    }

    async fn send(&self, number: u32) {
        if self.role == Role::Consumer {
            return self.orders.send_numbers(number..number + 1).await;
        }
        let outbox = Outbox::new(&self.inbox).unwrap();
        let message = outbox
            .follow_up_as(&self.orders.message(number), "copy", "")
            .subject(&self.orders.name);
        let id = MessageId::new(number.to_string()).unwrap();
        let sent = self
            .inbox
            .process(id, async |tx| outbox.send(tx, message.clone()).await);
        let _ = sent.await.unwrap();
    }

    async fn arrived(&self) -> u32 {
        match self.role {
            Role::Consumer => self.inbox.store().state(|count| *count),
            Role::Relay => self.orders.queue.declare(&self.orders.endpoint).await.unwrap(),
        }
    }

    fn is_waiting(&self, metrics: &PrometheusHandle) -> bool {
        let text = metrics.render();
        let mut gauges = text.lines().filter(|line| line.starts_with("inbox_outages"));
        gauges.any(|line| line.contains(&self.orders.name) && line.contains("broker") && !line.ends_with(" 0"))
    }

    /// Returns when the run has ended, or has logged the cause and shows a lasting outage.
    async fn notices(&self, run: &JoinHandle<Result<()>>, metrics: &PrometheusHandle) {
        let has_noticed = || self.logs.count_lines(&[self.cause()]) > 0 && self.is_waiting(metrics);
        WAIT.find(async || (run.is_finished() || has_noticed()).then_some(()))
            .await;
        // Long enough for more attempts, between which the gauge must not fall.
        for _ in 0..20 {
            sleep(Duration::from_millis(100)).await;
            assert!(
                run.is_finished() || self.is_waiting(metrics),
                "{:?}",
                (self.role, self.permission)
            );
        }
    }

    async fn continues(&self, messages: u32, metrics: &PrometheusHandle) {
        WAIT.find(async || (self.arrived().await >= messages && !self.is_waiting(metrics)).then_some(()))
            .await;
    }
}

/// One command for all rows, because each takes a second.
async fn administer(calls: impl Iterator<Item = String>) {
    let code = calls.collect::<Vec<_>>().join(", ") + ".";
    spawn_blocking(move || SERVER.ctl(&["eval", &code])).await.unwrap();
}

async fn rows(also: fn(&Row) -> String) -> Vec<Row> {
    let rows = join_all(NEEDS.map(Row::new)).await;
    administer(
        rows.iter()
            .flat_map(|row| [row.call("add_user", &["right"]), row.permit(None), also(row)]),
    )
    .await;
    rows
}

#[tokio::test]
async fn missing_permission_stops_the_start_with_its_cause_or_is_an_outage() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let (_recording, metrics) = (metrics::set_default_local_recorder(&recorder), recorder.handle());
    let rows = rows(Row::revoke).await;
    join_all(rows.iter().map(|row| row.send(0))).await;
    let runs: Vec<_> = rows.iter().map(Row::start).collect();
    join_all(rows.iter().zip(&runs).map(|(row, run)| row.notices(run, &metrics))).await;
    administer(rows.iter().map(Row::grant)).await;
    for (row, run) in rows.iter().zip(runs) {
        if row.role == Role::Consumer || run.is_finished() {
            assert!(run.is_finished(), "{:?}", row.permission);
            let error = run.await.unwrap().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Denied, "{error:#}");
            assert_says(&error, row.cause());
        } else {
            row.continues(1, &metrics).await;
        }
    }
}

#[tokio::test]
async fn revoked_permission_is_an_outage_until_it_is_granted_again() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let (_recording, metrics) = (metrics::set_default_local_recorder(&recorder), recorder.handle());
    let rows = rows(Row::grant).await;
    let runs: Vec<_> = rows.iter().map(Row::start).collect();
    join_all(rows.iter().map(|row| row.send(0))).await;
    join_all(rows.iter().map(|row| row.continues(1, &metrics))).await;

    administer(rows.iter().map(Row::revoke)).await;
    join_all(rows.iter().zip(&runs).map(async |(row, run)| {
        // The server checks a subscription only when it begins.
        row.orders.proxy.cut();
        row.send(1).await;
        row.notices(run, &metrics).await;
        assert!(!run.is_finished(), "{:?}", (row.role, row.permission));
    }))
    .await;

    administer(rows.iter().map(Row::grant)).await;
    join_all(rows.iter().map(|row| row.continues(2, &metrics))).await;
}
