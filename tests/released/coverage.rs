//! A released consumer that keeps checkpoints runs beside today's, and after a rollback. Whichever version has written a
//! checkpoint, both skip what it covers.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;

use inbox::sqlite::SqliteInbox;
use inbox::{Checkpoint, Inbox, Upkeep};
use inbox_system_tests::program::{Store, assert_right};
use inbox_test_servers::free_port;
use inbox_test_support::Wait;
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinSet;

use crate::deployment::Version::{self, Released, Today};
use crate::deployment::{Deployment, Process, distinct_events, succeed};

const WAIT: Wait = Wait::seconds(120).every_millis(200);

#[tokio::test(flavor = "multi_thread", worker_threads = 8)]
async fn checkpoints_keep_their_coverage_beside_the_other_version_and_after_a_rollback() {
    let stores = Store::one_of_each().into_iter().map(|store| (store, 1));
    #[cfg(feature = "redis")]
    let stores = {
        use inbox_test_servers::Redis;
        stores.chain([(Store::Redis(Redis::start(&Redis::DURABLE)), 3)])
    };
    let tests: JoinSet<()> = stores.map(|(store, shards)| change_versions(store, shards)).collect();
    tests.join_all().await;
}

async fn change_versions(store: Store, shards: usize) {
    let mut billing = Billing::start(store, shards).await;
    billing.bill(Released, 50).await;
    billing.replay_without_records(Today).await;

    billing.bill_side_by_side(200).await;
    billing.bill(Today, 250).await;
    billing.replay_without_records(Released).await;

    // Each version continues rows that the other has written, and none of the earlier messages has a record.
    billing.bill(Released, 300).await;
    billing.bill(Today, 350).await;
    billing.bill(Released, 400).await;
    billing.replay_without_records(Released).await;
    billing.replay_without_records(Today).await;
    assert_right(&billing.command(Today, "").output().unwrap());
}

struct Billing {
    deployment: Deployment,
    shards: usize,
    events: Vec<String>,
    /// The number of events in the stream, which is also the position of the last.
    published: usize,
}

impl Billing {
    async fn start(store: Store, shards: usize) -> Self {
        let events = distinct_events();
        Self {
            deployment: Deployment::start_with(store, &events[0]).await,
            shards,
            events,
            published: 1,
        }
    }

    /// With a retention, the program accepts invoices whose records are purged.
    fn command(&self, version: Version, arguments: &str) -> std::process::Command {
        let arguments = format!("--shards {} --retention 30d {arguments}", self.shards);
        self.deployment.billing(version, &arguments)
    }

    fn publish_until(&mut self, end: usize) {
        if self.published < end {
            self.deployment.publish(&self.events[self.published..end].join("\n"));
            self.published = end;
        }
    }

    /// Lets one version process the events up to `end`, and stop cleanly.
    async fn bill(&mut self, version: Version, end: usize) {
        let new = self.deployment.remaining().await.unwrap() + (end - self.published) as u64;
        self.publish_until(end);
        let output = succeed(self.command(version, ""));
        assert_processed(&output, new, &self.describe(version));
        self.assert_is_covered(version).await;
    }

    /// Lets both versions share the durable consumer until the checkpoints cover the events up to `end`.
    async fn bill_side_by_side(&mut self, end: usize) {
        let (new, ports) = ((end - self.published) as u64, [free_port(), free_port()]);
        let mut processes = [(Released, ports[0]), (Today, ports[1])].map(|(version, port)| {
            let mut command = self.command(version, &format!("--follow --batch 3 --metrics 127.0.0.1:{port}"));
            Process(command.stdout(Stdio::piped()).spawn().unwrap())
        });
        let both_serve = || ports.map(metrics).iter().all(Option::is_some);
        WAIT.until("both serve metrics", both_serve).await;
        // A few at a time, because one process could fetch them all.
        while !ports.into_iter().all(has_processed) {
            assert!(self.published < end, "one version has processed all events");
            self.publish_until(end.min(self.published + 2));
            self.deployment.wait_for(&mut processes, 0).await;
        }
        self.publish_until(end);
        self.deployment.wait_for(&mut processes, 0).await;
        WAIT.eventually_in_task("the checkpoints cover all events", || self.is_covered())
            .await;

        let mut total = 0;
        for Process(child) in &mut processes {
            kill_process(Pid::from_child(child), Signal::TERM).unwrap();
            let output = std::io::read_to_string(child.stdout.take().unwrap()).unwrap();
            assert!(child.wait().unwrap().success() && !reports_a_loss(&output), "{output}");
            total += output.split(' ').next().unwrap().parse::<u64>().unwrap();
        }
        assert_eq!(total, new, "{}", self.deployment.store().url());
    }

    /// The other version purges all records, and this one gets the whole stream again.
    async fn replay_without_records(&mut self, version: Version) {
        let context = self.describe(version);
        let other = match version {
            Released => Today,
            Today => Released,
        };
        succeed(self.deployment.inbox(other, "purge --older-than 1ms"));
        #[cfg(feature = "redis")]
        if let Store::Redis(server) = self.deployment.store() {
            // These are the records, which a purge leaves to their expiry.
            for key in server
                .run("KEYS *:inbox:????????-????-????-????-????????????:billing")
                .lines()
            {
                server.run(&format!("DEL {key}"));
            }
        }
        assert_eq!(look(&self.deployment.store().url()).await.records, 0, "{context}");

        self.deployment.rewind().await;
        let output = succeed(self.command(version, ""));
        assert_processed(&output, 0, &context);
        assert!(output.contains(" skipped in a replay"), "{context}: {output}");
        self.assert_is_covered(version).await;
    }

    /// Returns whether each shard has a checkpoint that covers all events in the stream.
    async fn is_covered(&self) -> bool {
        let mut checkpoints = look(&self.deployment.store().url()).await.checkpoints;
        checkpoints.retain(|checkpoint| (1..=self.published as u64).all(|position| checkpoint.covers(position)));
        checkpoints.len() >= self.shards
    }

    async fn assert_is_covered(&self, version: Version) {
        if !self.is_covered().await {
            let checkpoints = look(&self.deployment.store().url()).await.checkpoints;
            panic!("{}: {checkpoints:?}", self.describe(version));
        }
    }

    fn describe(&self, version: Version) -> String {
        let (url, shards, published) = (self.deployment.store().url(), self.shards, self.published);
        format!("{version:?} on {url} with {shards} shards, after {published} events")
    }
}

#[track_caller]
fn assert_processed(output: &str, count: u64, context: &str) {
    let is_right = output.starts_with(&format!("{count} processed, ")) && !reports_a_loss(output);
    assert!(is_right, "{context}: {output}");
}

fn reports_a_loss(output: &str) -> bool {
    output.contains("read again")
}

/// What the group has in all shards.
struct Stored {
    records: u64,
    checkpoints: Vec<Checkpoint>,
}

async fn look(url: &str) -> Stored {
    match url.split_once(':').unwrap() {
        ("sqlite", path) => read(SqliteInbox::open(path).await.unwrap()).await,
        #[cfg(feature = "mysql")]
        ("mysql", _) => {
            let pool = inbox::mysql::sqlx::MySqlPool::connect(url).await.unwrap();
            read(inbox::mysql::MySqlInbox::new(pool)).await
        }
        #[cfg(feature = "postgres")]
        ("postgres", _) => {
            let pool = inbox::postgres::sqlx::PgPool::connect(url).await.unwrap();
            read(inbox::postgres::PostgresInbox::new(pool)).await
        }
        #[cfg(feature = "redis")]
        ("redis", _) => {
            let builder = inbox::redis::RedisInbox::builder().prefix("{billing}:inbox");
            read(builder.find_shards(&url.parse().unwrap()).await.unwrap()).await
        }
        _ => panic!("no store for {url}"),
    }
}

async fn read(store: impl Upkeep) -> Stored {
    let inbox = Inbox::new(store, "billing").unwrap();
    Stored {
        records: inbox.store().count_records(inbox.group()).await.unwrap().total,
        checkpoints: inbox.checkpoints().await.unwrap(),
    }
}

fn metrics(port: u16) -> Option<String> {
    let (mut connection, mut response) = (TcpStream::connect(("127.0.0.1", port)).ok()?, String::new());
    connection.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").ok()?;
    connection.read_to_string(&mut response).ok()?;
    Some(response)
}

fn has_processed(port: u16) -> bool {
    let is_count = |line: &str| line.contains(r#"inbox_outcome="processed""#) && !line.ends_with(" 0");
    metrics(port).is_some_and(|text| text.lines().any(is_count))
}
