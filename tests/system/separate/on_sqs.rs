//! Runs the examples and a consumer with a real database on ElasticMQ and moto. `scripts/test system` runs this test.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use inbox::postgres::PostgresInbox;
use inbox::postgres::sqlx::postgres::PgPoolOptions;
use inbox::sqs::{Sqs, SqsPublisher};
use inbox::{Consumer, Inbox, NewMessage, Publisher, Status};
use inbox_system_tests::program::{Store, assert_fails, assert_right, example};
use inbox_test_aws as aws;
use inbox_test_servers::{ElasticMq, Moto, Postgres, Stop, aws_environment, unique_name};
use inbox_test_support::Wait;
use tokio::sync::oneshot;
use tokio::time::sleep;

const WAIT: Wait = Wait::seconds(150).every_millis(20);

/// A queue of one of the emulators.
struct Queue {
    port: u16,
    url: String,
}

impl Queue {
    fn named(name: &str) -> Self {
        let server = ElasticMq::shared();
        Self {
            port: server.port(),
            url: server.queue_url(name),
        }
    }

    fn with_sample(ending: &str) -> Self {
        let queue = Self::named(&(unique_name() + ending));
        assert_prints(&queue.publish(&["--create"]), "554 published");
        queue
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(example(program));
        command.env_clear().envs(aws_environment(self.port));
        command.args(["--sqs", &self.url]);
        command
    }

    fn publish(&self, arguments: &[&str]) -> Output {
        self.command("publish").args(arguments).output().unwrap()
    }

    fn billing(&self, store: &Store) -> Command {
        let mut command = self.command("billing");
        command.args(["--store", &store.url(), "--batch", "20"]);
        command
    }

    /// Kills `billing` in three transactions, and then lets it finish.
    fn bill_with_kills(&self, store: &Store, prepare: impl Fn(&mut Command) -> &mut Command) {
        for delivery in ["30", "70", "110"] {
            let killed = prepare(&mut self.billing(store))
                .args(["--crash-at", delivery])
                .output();
            assert!(killed.as_ref().unwrap().status.signal().is_some(), "{killed:?}");
        }
        assert_right(&finish(prepare(&mut self.billing(store))));
    }

    fn assert_has_each_invoice(&self) {
        let received = finish(&mut self.billing(&Store::sqlite()));
        assert_prints(&received, "296 processed, ");
        assert_prints(&received, ", 296 records");
    }
}

/// Fails after ten minutes. `billing` waits for ever if the emulator is so slow that each of its answers comes too late.
fn finish(command: &mut Command) -> Output {
    let folder = tempfile::tempdir().unwrap();
    let [stdout, stderr] = ["stdout", "stderr"].map(|name| folder.path().join(name));
    command.stdout(File::create(&stdout).unwrap());
    command.stderr(File::create(&stderr).unwrap());
    let (mut child, deadline) = (command.spawn().unwrap(), Instant::now() + Duration::from_secs(600));
    while child.try_wait().unwrap().is_none() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(50));
    }
    child.kill().unwrap();
    let output = Output {
        status: child.wait().unwrap(),
        stdout: fs::read(stdout).unwrap(),
        stderr: fs::read(stderr).unwrap(),
    };
    assert!(output.status.code().is_some(), "it has not ended by itself: {output:?}");
    output
}

#[track_caller]
fn assert_prints(output: &Output, expected: &str) {
    let is_printed = String::from_utf8_lossy(&output.stdout).contains(expected);
    assert!(output.status.success() && is_printed, "{expected:?}: {output:?}");
}

fn bill_and_emit_to_a_queue(ending: &str, store: &Store) {
    let invoices = unique_name() + ending;
    Queue::with_sample(ending).bill_with_kills(store, |billing| billing.args(["--emit", &invoices]));
    Queue::named(&invoices).assert_has_each_invoice();
}

#[test]
fn billing_has_the_right_totals_after_kills_on_a_standard_queue() {
    bill_and_emit_to_a_queue("", &Store::Postgres(Postgres::start()));
}

#[test]
fn billing_has_the_right_totals_after_kills_on_a_fifo_queue() {
    bill_and_emit_to_a_queue(".fifo", &Store::sqlite());
}

#[tokio::test]
async fn billing_emits_each_invoice_through_sns_after_kills() {
    let port = Moto::shared().port();
    let (topic, url) = aws::create_subscription(port, &unique_name(), true).await.unwrap();
    Queue::with_sample("").bill_with_kills(&Store::sqlite(), |billing| {
        billing.env("AWS_ENDPOINT_URL_SNS", format!("http://127.0.0.1:{port}"));
        billing.args(["--emit", &topic])
    });
    Queue { port, url }.assert_has_each_invoice();
}

#[test]
fn the_examples_say_what_is_missing() {
    let queue = Queue::named(&unique_name());
    assert_fails(&queue.publish(&[]), "publish --create");
    assert_fails(&queue.billing(&Store::sqlite()).output().unwrap(), "publish --create");
    let without_region = queue.command("publish").env_remove("AWS_REGION").output();
    assert_fails(&without_region.unwrap(), "set AWS_REGION");
}

/// A second receive would move a message to the redrive queue.
#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_the_store_uses_up_no_receives() {
    const MESSAGES: u64 = 60;
    const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(6);

    let client = aws::sqs(ElasticMq::shared().port());
    let redrive = aws::create_queue(&client, &unique_name(), &[]).await.unwrap();
    let arn = aws::attribute(&client, &redrive, "QueueArn").await.unwrap();
    let policy = format!(r#"{{"deadLetterTargetArn": "{arn}", "maxReceiveCount": 1}}"#);
    let url = aws::create_queue(&client, &unique_name(), &[]).await.unwrap();
    let orders = (0..MESSAGES).map(|number| NewMessage::new(format!("order-{number}"), "250").unwrap().message);
    let (orders, publisher) = (
        orders.collect::<Vec<_>>(),
        SqsPublisher::new(client.clone(), &url).unwrap(),
    );
    let results = publisher.publish(&orders.iter().collect::<Vec<_>>()).await;
    results.into_iter().for_each(Result::unwrap);

    let mut server = Postgres::start();
    let pool = PgPoolOptions::new().acquire_timeout(Duration::from_secs(2));
    let inbox = Inbox::new(
        PostgresInbox::new(pool.connect(&server.url()).await.unwrap()),
        "billing",
    )
    .unwrap();
    inbox.setup().await.unwrap();
    let broker = Sqs::new(client.clone(), &url).unwrap();
    let (stop, stopped) = oneshot::channel();
    // With this prefetch, the broker also holds messages that the consumer has no room for.
    let consumer = Consumer::new(broker.visibility_timeout(VISIBILITY_TIMEOUT), inbox)
        .prefetch(15)
        .until(async { stopped.await.unwrap() });
    let (counts, status) = (consumer.counts(), consumer.status());
    let (has_begun, may_end) = (AtomicBool::new(false), AtomicBool::new(false));
    let run = consumer.run(async |_, _| {
        has_begun.store(true, Ordering::SeqCst);
        WAIT.until("the outage", || may_end.load(Ordering::SeqCst)).await;
        inbox::Result::<()>::Ok(())
    });
    let outage = async {
        WAIT.until("a handler", || has_begun.load(Ordering::SeqCst)).await;
        // A consumer does not start with this policy.
        let set = client.set_queue_attributes().queue_url(&url);
        set.attributes("RedrivePolicy".into(), &policy).send().await.unwrap();
        let stored = aws::attribute(&client, &url, "RedrivePolicy").await.unwrap();
        assert!(stored.contains("maxReceiveCount"), "{stored}");
        server.stop(Stop::Immediate);
        may_end.store(true, Ordering::SeqCst);
        WAIT.until("the status", || status.get() == Status::StoreUnavailable)
            .await;
        sleep(VISIBILITY_TIMEOUT * 2).await;
        let hidden = aws::attribute(&client, &url, "ApproximateNumberOfMessagesNotVisible").await;
        let hidden: u64 = hidden.unwrap().parse().unwrap();
        assert!((1..=30).contains(&hidden), "{hidden} messages are hidden");
        server.start_again();
        WAIT.until("all messages", || counts.get().processed == MESSAGES).await;
        stop.send(()).unwrap();
    };
    let (counts, ()) = tokio::join!(run, outage);
    assert_eq!(counts.unwrap().duplicates, 0);
    assert_eq!(aws::undeleted(&client, &redrive).await.unwrap(), 0);
    assert_eq!(aws::undeleted(&client, &url).await.unwrap(), 0);
}
