//! Compares the throughput of the default prefetch with that of a prefetch of 100, on loopback and with 5 ms of broker
//! latency. The handler only inserts a row, because a low prefetch costs a fast handler the most.
//!
//! Environment variables replace the defaults. Lists are separated by commas.
//!
//! - `SHAPES`: the consumers, each as its batch size, `x` and its concurrency.
//! - `LATENCIES`: the milliseconds added to each round trip to RabbitMQ.
//! - `PREFETCHES`: explicit prefetches to measure in addition to the default.
//! - `ROUNDS`: the number of rounds.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};
use std::{env, thread};

use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::postgres::PgPoolOptions;
use inbox::postgres::sqlx::{self, PgPool};
use inbox::rabbitmq::{Endpoint, Queue, RabbitMq};
use inbox::{Consumer, Inbox};
use inbox_benches::broker::Bench;
use inbox_test_servers::{self as servers, Postgres};
use tokio::time::sleep;

use crate::QuorumQueues;

const BASELINE: u16 = 100;

#[derive(Clone, Copy)]
struct Shape {
    batch: u32,
    concurrency: u32,
}

impl Shape {
    fn parse(text: &str) -> Self {
        let (batch, concurrency) = text.split_once('x').unwrap();
        Self {
            batch: batch.parse().unwrap(),
            concurrency: concurrency.parse().unwrap(),
        }
    }

    /// Returns the size of a round, which grows with the throughput so that all rounds take about as long.
    fn messages(self) -> u32 {
        1_000 * (self.batch * self.concurrency).isqrt()
    }
}

fn list<T>(variable: &str, default: &str, parse: impl Fn(&str) -> T) -> Vec<T> {
    let text = env::var(variable).unwrap_or_else(|_| default.into());
    text.split_terminator(',').map(parse).collect()
}

pub(crate) async fn compare() {
    let (server, postgres) = (servers::RabbitMq::start(), Postgres::start());
    let queues = QuorumQueues::connect(&server.url()).await;
    let pool = PgPoolOptions::new().max_connections(24).connect(&postgres.url()).await;
    let pool = pool.unwrap();
    let create = sqlx::query("CREATE TABLE effects (payload bytea)");
    create.execute(&pool).await.unwrap();
    let rounds = env::var("ROUNDS").map_or(7, |rounds| rounds.parse().unwrap());
    let mut prefetches = vec![Some(BASELINE), None];
    prefetches.extend(list("PREFETCHES", "", |text| Some(text.parse().unwrap())));

    for latency in list("LATENCIES", "0,5", |text| Duration::from_millis(text.parse().unwrap())) {
        let endpoint = Endpoint::new(&servers::RabbitMq::url_at(with_latency(server.port(), latency))).unwrap();
        for shape in list("SHAPES", "1x1,1x16,10x1,100x1", Shape::parse) {
            let mut rates = vec![Vec::new(); prefetches.len()];
            for round in 0..rounds {
                for turn in 0..prefetches.len() {
                    let which = (round + turn) % prefetches.len();
                    let queue = Queue::quorum(queues.backlog(shape.messages()).await);
                    let mut broker = RabbitMq::connect_lazy(endpoint.clone(), queue);
                    if let Some(prefetch) = prefetches[which] {
                        broker = broker.prefetch(prefetch);
                    }
                    rates[which].push(throughput(broker, shape, &pool).await);
                }
            }
            let Shape { batch, concurrency } = shape;
            println!("batch size {batch}, concurrency {concurrency}, latency {latency:?}:");
            for (prefetch, own) in prefetches.iter().zip(&rates) {
                report(*prefetch, own, &rates[0]);
            }
        }
    }
}

fn report(prefetch: Option<u16>, rates: &[f64], baseline: &[f64]) {
    let spread = |mut values: Vec<f64>| {
        values.sort_by(f64::total_cmp);
        [0, values.len() / 2, values.len() - 1].map(|position| values[position])
    };
    let [_, rate, _] = spread(rates.to_vec());
    let [least, ratio, most] = spread(rates.iter().zip(baseline).map(|(own, base)| own / base).collect());
    let name = prefetch.map_or_else(|| "default".into(), |prefetch| prefetch.to_string());
    println!("  prefetch {name:<9} {rate:>8.0}/s {ratio:>6.2} ({least:.2} to {most:.2})");
}

/// Returns the messages per second, without the first tenth of the transactions, which includes the startup.
async fn throughput(broker: RabbitMq, shape: Shape, pool: &PgPool) -> f64 {
    let inbox = Inbox::new(PostgresInbox::new(pool.clone()), "billing").unwrap();
    inbox.setup().await.unwrap();
    let consumer = Consumer::new(broker, inbox)
        .batch(shape.batch.try_into().unwrap())
        .concurrency(shape.concurrency.try_into().unwrap());
    let counts = consumer.counts();
    let done = async move {
        while counts.get().processed < u64::from(shape.messages()) {
            sleep(Duration::from_millis(20)).await;
        }
    };
    let writes = Mutex::new(Vec::new());
    let run = consumer.until(done).run_batches(async |tx, messages| {
        let payloads: Vec<_> = messages.iter().map(|message| message.payload.clone()).collect();
        let insert = sqlx::query("INSERT INTO effects SELECT unnest($1)").bind(payloads);
        let rows = u32::try_from(insert.execute(&mut **tx).await?.rows_affected()).unwrap();
        writes.lock().unwrap().push((Instant::now(), rows));
        Ok::<_, sqlx::Error>(())
    });
    assert_eq!(run.await.unwrap().processed, u64::from(shape.messages()));
    let clear = sqlx::query("TRUNCATE effects, inbox_events");
    clear.execute(pool).await.unwrap();

    let writes = writes.into_inner().unwrap();
    let warm = &writes[writes.len() / 10..];
    let messages: u32 = warm[1..].iter().map(|(_, rows)| rows).sum();
    f64::from(messages) / (warm[warm.len() - 1].0 - warm[0].0).as_secs_f64()
}

/// Returns a port that leads to `port`, and delays the server's data by `latency`.
///
/// The test proxies sleep between two reads, which would also limit the bandwidth.
fn with_latency(port: u16, latency: Duration) -> u16 {
    if latency.is_zero() {
        return port;
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own_port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
            forward(&client, &server, Duration::ZERO);
            forward(&server, &client, latency);
        }
    });
    own_port
}

fn forward(from: &TcpStream, to: &TcpStream, delay: Duration) {
    let [mut from, mut to] = [from, to].map(|socket| socket.try_clone().unwrap());
    to.set_nodelay(true).unwrap();
    let (send, chunks) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let _ = send.send((Instant::now() + delay, buffer[..length].to_vec()));
        }
    });
    thread::spawn(move || {
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let _ = to.write_all(&chunk);
        }
        let _ = to.shutdown(Shutdown::Write);
    });
}
