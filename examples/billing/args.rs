//! The command line, and the faults that it can ask for.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Parser};

/// Writes one invoice for each created order, however often its event is delivered.
#[derive(Parser)]
#[command(group = ArgGroup::new("broker").conflicts_with("input"))]
#[command(after_help = r#"Each line of the input is a delivery in JSON:
  {"subject": "order.created", "headers": {"Nats-Msg-Id": "..."},
   "payload": {"order_id": "...", "customer_id": "...", "amount_cents": 1, "currency": "EUR"}}
The program claims each message and writes its invoice in one transaction. So it skips messages that it has already
processed, even in an earlier run. At the end, it compares the invoices with the records in the inbox."#)]
pub(crate) struct Args {
    /// The file with the deliveries, or - for standard input [default: the sample in examples/data]
    #[arg(long, value_name = "PATH")]
    pub(crate) input: Option<PathBuf>,

    /// The database for the inbox and the invoices: `sqlite:PATH`, `postgres://USER@HOST/DATABASE`,
    /// `mysql://USER@HOST/DATABASE`, `redis://HOST:PORT`, `redis+sentinel://HOST,HOST/NAME`,
    /// `redis+cluster://HOST,HOST` or `mongodb://HOST,HOST/DATABASE` [default: billing.db in cargo's target folder]
    #[arg(long, value_name = "STORE")]
    pub(crate) store: Option<String>,

    /// With Redis: spreads the customers over this many shards. The number cannot change later
    #[arg(long, value_name = "N", default_value = "1")]
    pub(crate) shards: usize,

    /// The consumer group. Each group processes every event once
    #[arg(long, value_name = "NAME", default_value = "billing")]
    pub(crate) group: String,

    /// Processes this many deliveries per transaction
    #[arg(long, value_name = "N")]
    pub(crate) batch: Option<NonZeroUsize>,

    /// Kills this process (SIGKILL) in the transaction of the Nth delivery, before the commit. MongoDB keeps that
    /// transaction open for 60 to 90 seconds, and the next run waits for it
    #[arg(long, value_name = "N")]
    pub(crate) crash_at: Option<NonZeroUsize>,

    /// Reads a JetStream stream instead of a file, until all its messages are processed:
    /// `nats://[USER:PASSWORD@]HOST[:PORT]`
    #[arg(long, value_name = "URL", group = "broker")]
    pub(crate) nats: Option<String>,

    /// Reads a Kafka topic in the same way. Ids are in the header `id`, and subjects in the header `Subject`
    #[arg(long, value_name = "HOST:PORT", group = "broker")]
    pub(crate) kafka: Option<String>,

    /// Reads a RabbitMQ queue in the same way: `amqp://[USER:PASSWORD@]HOST[:PORT]`. Ids are in the property
    /// `message_id`, and subjects in the header `Subject` or the routing key
    #[arg(long, value_name = "URL", group = "broker")]
    pub(crate) amqp: Option<String>,

    /// Reads an SQS queue in the same way, with the region and credentials of the usual `AWS_` variables. Ids are in the
    /// attribute `Message-Id`, and subjects in the attribute `Subject`
    #[arg(long, value_name = "QUEUE_URL", group = "broker")]
    pub(crate) sqs: Option<String>,

    /// With a broker: publishes an event for each new invoice through the outbox, and ends only after all are confirmed.
    /// The program creates a stream, topic or queue for them if there is none. With --sqs, this is the name of a queue, or
    /// the ARN of an existing SNS topic
    #[arg(long, value_name = "SUBJECT", requires = "broker")]
    pub(crate) emit: Option<String>,

    /// With a broker: the name of the stream, topic or queue. SQS needs none
    #[arg(long, value_name = "NAME", default_value = "ORDERS", requires = "broker")]
    pub(crate) stream: String,

    /// With a broker: the name of JetStream's durable consumer or Kafka's consumer group. The program creates it if it
    /// does not exist. RabbitMQ and SQS need none
    #[arg(long, value_name = "NAME", default_value = "billing", requires = "broker")]
    pub(crate) durable: String,

    /// With a broker: the number of concurrent transactions
    #[arg(long, value_name = "N", default_value = "1", requires = "broker")]
    pub(crate) workers: NonZeroUsize,

    /// With a broker: waits for new messages until Ctrl-C
    #[arg(long, requires = "broker")]
    pub(crate) follow: bool,

    /// With a broker: deletes records that are older than this, such as `7d`
    #[arg(long, value_name = "AGE", requires = "broker", value_parser = humantime::parse_duration)]
    pub(crate) retention: Option<Duration>,

    /// With a broker: serves metrics for Prometheus at this address
    #[arg(long, value_name = "IP:PORT", requires = "broker")]
    pub(crate) metrics: Option<SocketAddr>,

    /// With a broker: retries the group's dead letters, except those that may have effects
    #[arg(long, alias = "put-back", requires = "broker")]
    pub(crate) retry: bool,

    /// With a broker: runs messages that may have run before, instead of keeping them as dead letters
    #[arg(long, requires = "broker")]
    pub(crate) run_in_doubt: bool,

    /// With a broker: fails in the first attempt of every Nth event
    #[arg(long, value_name = "N", requires = "broker")]
    pub(crate) fail_every: Option<NonZeroUsize>,

    /// With a broker: fails in every attempt of the Nth event
    #[arg(long, value_name = "N", requires = "broker")]
    pub(crate) poison: Option<NonZeroUsize>,

    /// Adds a delay to the processing of each new message
    #[arg(long, alias = "dawdle", value_name = "MILLISECONDS", default_value = "0")]
    pub(crate) delay: u64,
}

impl Args {
    pub(crate) async fn simulate_slow_work(&self) {
        // Even a sleep of zero takes up to a millisecond.
        if self.delay > 0 {
            tokio::time::sleep(Duration::from_millis(self.delay)).await;
        }
    }
}

/// Kills this process, without running destructors.
pub(crate) fn crash_if(now: bool) {
    if now {
        eprintln!("billing: crashing");
        #[cfg(unix)]
        let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
        #[cfg(not(unix))]
        std::process::abort();
    }
}
