//! Publishes the deliveries of a file to a broker, for the example `billing`.
//!
//! ```text
//! cargo run --example publish --features nats -- --create
//! cargo run --example publish --features kafka -- --create --kafka localhost:9092
//! cargo run --example publish --features rabbitmq -- --create --amqp amqp://localhost
//! cargo run --example publish --features sqs -- --create --sqs https://sqs.eu-west-1.amazonaws.com/123456789012/orders
//! ```

#![cfg_attr(
    not(any(feature = "kafka", feature = "nats", feature = "rabbitmq", feature = "sqs")),
    allow(dead_code, clippy::unused_async, reason = "it only says which feature it needs")
)]

#[cfg(any(feature = "kafka", feature = "rabbitmq", feature = "sqs"))]
mod batches;
#[cfg(feature = "nats")]
mod nats;
#[path = "../support/mod.rs"]
mod support;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use inbox::BoxError;
use serde_json::value::RawValue;

/// The maximum number of messages that the server has not confirmed yet.
const UNCONFIRMED: usize = 256;

/// Publishes the deliveries of a file to a JetStream stream, a Kafka topic, or a queue of RabbitMQ or SQS.
#[derive(Parser)]
#[command(after_help = r#"Each line of the file is a delivery in JSON:
  {"subject": "order.created", "headers": {"Nats-Msg-Id": "..."}, "payload": {...}}
It is safe to run the program again after an error, because consumers skip messages with a known Nats-Msg-Id."#)]
struct Args {
    /// The file, or - for standard input [default: the sample in examples/data]
    #[arg(value_name = "FILE")]
    input: Option<PathBuf>,

    /// The URL of the NATS server
    #[arg(long, value_name = "URL", default_value = "nats://localhost", group = "broker")]
    nats: String,

    /// Publishes to Kafka instead. The key of a message is its customer
    #[arg(long, value_name = "HOST:PORT", group = "broker")]
    kafka: Option<String>,

    /// Publishes to RabbitMQ instead: `amqp://[USER:PASSWORD@]HOST[:PORT]`
    #[arg(long, value_name = "URL", group = "broker")]
    amqp: Option<String>,

    /// Publishes to SQS instead, with the region and credentials of the usual `AWS_` variables
    #[arg(long, value_name = "QUEUE_URL", group = "broker")]
    sqs: Option<String>,

    /// The name of the stream, topic or queue. SQS needs none
    #[arg(long, value_name = "NAME", default_value = "ORDERS")]
    stream: String,

    /// Creates the stream for the subjects `order.>`, the topic or the queue, if it does not exist
    #[arg(long)]
    create: bool,
}

type Delivery = support::input::Line<Box<RawValue>>;

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("publish: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> Result<(), BoxError> {
    match &args.sqs {
        None => {}
        #[cfg(feature = "sqs")]
        Some(url) => {
            let client = inbox::sqs::aws_sdk_sqs::Client::new(&support::sqs::config().await?);
            let publisher = inbox::sqs::SqsPublisher::new(client.clone(), url)?;
            support::sqs::require_queue(&client, url, args.create).await?;
            return batches::publish(publisher, &args).await;
        }
        #[cfg(not(feature = "sqs"))]
        Some(_) => return Err(support::built_without("SQS")),
    }
    match (&args.kafka, &args.amqp) {
        #[cfg(feature = "kafka")]
        (Some(address), _) => {
            support::kafka::require_topic(address, &args.stream, args.create).await?;
            let config = support::kafka::config(address);
            batches::publish(inbox::kafka::KafkaPublisher::new(&config)?, &args).await
        }
        #[cfg(feature = "rabbitmq")]
        (None, Some(url)) => {
            let endpoint = inbox::rabbitmq::Endpoint::new(url)?;
            support::rabbitmq::require_queue(&endpoint, &args.stream, args.create).await?;
            batches::publish(inbox::rabbitmq::RabbitMqPublisher::new(endpoint), &args).await
        }
        #[cfg(feature = "nats")]
        (None, None) => nats::publish(&args).await,
        #[cfg(not(feature = "kafka"))]
        (Some(_), _) => Err(support::built_without("Kafka")),
        #[cfg(not(feature = "rabbitmq"))]
        (None, Some(_)) => Err(support::built_without("RabbitMQ")),
        #[cfg(not(feature = "nats"))]
        (None, None) => Err(support::built_without("NATS")),
    }
}
