//! How long an event for a healthy stream waits behind those for one that does not answer.

use std::time::{Duration, Instant};

use futures_util::StreamExt;
use inbox::nats::JetStreamPublisher;
use inbox::nats::async_nats::jetstream::stream::Config;
use inbox::nats::async_nats::{self, jetstream};
use inbox::postgres::PostgresInbox;
use inbox::{Inbox, NewMessage, Outbox, Transactions};
use inbox_benches::ledgers::Result;
use inbox_test_servers::{Nats, Postgres};
use tokio::task::JoinSet;

use crate::WAIT;

const EVENTS: usize = 10_000;

struct Times {
    /// Until the healthy stream has its event.
    wait: Duration,
    /// From the empty outbox until both relays are ready.
    unready: Duration,
}

pub(crate) async fn compare() -> Result {
    let one = measure(1).await?;
    let many = measure(EVENTS).await?;
    let ratio = many.wait.div_duration_f64(one.wait);
    println!(
        "the healthy event waits {:.2?}, or {ratio:.2} of the time with one subject (at most 3)",
        many.wait
    );
    println!(
        "the relays are ready after {:.1?}, and after {:.1?} with one subject (seconds)",
        many.unready, one.unready
    );
    Ok(())
}

async fn measure(subjects: usize) -> Result<Times> {
    let nats = Nats::start();
    let client = async_nats::connect(nats.url()).await?;
    let context = jetstream::new(client.clone());
    let orders = |no_ack| Config {
        subjects: vec!["orders.>".into()],
        no_ack,
        ..Config::from("orders")
    };
    context.create_stream(orders(true)).await?;
    context.create_stream("invoices").await?;
    let mut invoices = client.subscribe("invoices").await?;

    let postgres = Postgres::start();
    let outbox = fill(&postgres, subjects).await?;
    let began = Instant::now();
    let mut relays = JoinSet::new();
    let statuses = [(); 2].map(|()| {
        let relay = outbox.relay(JetStreamPublisher::new(context.clone()));
        let status = relay.status();
        relays.spawn(relay.run());
        status
    });
    invoices.next().await.ok_or("the subscription has ended")?;
    let wait = began.elapsed();

    let ready = || statuses.iter().filter(|status| status.get().is_ready()).count();
    WAIT.until("the outage", || ready() == 0).await;
    context.update_stream(orders(false)).await?;
    assert_eq!(outbox.drained().await?.dead, 0);
    let drained = Instant::now();
    WAIT.until("the end of the outage", || ready() == 2).await;
    Ok(Times {
        wait,
        unready: drained.elapsed(),
    })
}

async fn fill(postgres: &Postgres, subjects: usize) -> Result<Outbox<PostgresInbox>> {
    let inbox = Inbox::new(PostgresInbox::connect(&postgres.url()).await?, "billing")?;
    inbox.setup().await?;
    let outbox = Outbox::new(&inbox)?;
    let mut orders = Vec::new();
    for number in 0..EVENTS {
        orders.push(NewMessage::new(number.to_string(), "250")?.subject(format!("orders.{}.paid", number % subjects)));
    }
    for events in [orders, vec![NewMessage::new("healthy", "250")?.subject("invoices")]] {
        let mut tx = inbox.store().begin().await?;
        outbox.send_batch(&mut tx, events).await?;
        inbox.store().commit(tx).await?;
    }
    Ok(outbox)
}
