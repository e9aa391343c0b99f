//! Publishes the deliveries of a file to a JetStream stream, for the example `billing --nats`.
//!
//! ```text
//! nats-server -js &
//! cargo run --example publish --features nats -- --create
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use inbox::BoxError;
use inbox::nats::async_nats::jetstream::context::{PublishAckFuture, PublishError};
use inbox::nats::async_nats::jetstream::{self, Context, ErrorCode, stream};
use inbox::nats::async_nats::{self, HeaderMap, HeaderName, HeaderValue};
use serde::Deserialize;
use serde_json::value::RawValue;

/// The maximum number of messages that the server has not confirmed yet.
const UNCONFIRMED: usize = 256;

/// How often a message is sent again if a cluster cannot tell yet whether it is a duplicate.
const REPETITIONS: u32 = 20;

/// Some editors on Windows begin a file with this character.
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Publishes the deliveries of a file to a JetStream stream.
#[derive(Parser)]
#[command(after_help = r#"Each line of the file is a delivery in JSON:
  {"subject": "order.created", "headers": {"Nats-Msg-Id": "..."}, "payload": {...}}
It is safe to run the program again after an error, because consumers skip messages with a known Nats-Msg-Id."#)]
struct Args {
    /// The file, or - for standard input [default: the sample in examples/data]
    #[arg(value_name = "FILE")]
    input: Option<PathBuf>,

    /// The URL of the server
    #[arg(long, value_name = "URL", default_value = "nats://localhost")]
    nats: String,

    /// The name of the stream
    #[arg(long, value_name = "NAME", default_value = "ORDERS")]
    stream: String,

    /// Creates the stream for the subjects `order.>` if it does not exist
    #[arg(long)]
    create: bool,
}

#[derive(Deserialize)]
struct Delivery {
    subject: String,
    headers: BTreeMap<String, String>,
    payload: Box<RawValue>,
}

#[tokio::main]
async fn main() -> ExitCode {
    match run(Args::parse()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("publish: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> Result<(), BoxError> {
    let client = async_nats::connect(&args.nats).await;
    let client = client.map_err(|error| format!("cannot connect to the server: {error}"))?;
    let context = jetstream::new(client);
    let stream = if args.create {
        let config = stream::Config {
            name: args.stream.clone(),
            subjects: vec!["order.>".into()],
            ..stream::Config::default()
        };
        context
            .get_or_create_stream(config)
            .await
            .map(drop)
            .map_err(BoxError::from)
    } else {
        context.get_stream(&args.stream).await.map(drop).map_err(BoxError::from)
    };
    stream.map_err(|error| {
        format!(
            "cannot use the stream {:?}: {error}; create it with --create",
            args.stream
        )
    })?;

    let mut publisher = Publisher {
        context,
        unconfirmed: VecDeque::new(),
        published: 0,
        duplicates: 0,
    };
    let sent = publisher.send_all(open(args.input)?).await;
    // Also after a bad line, because the lines before it may not have reached the server yet.
    let confirmed = publisher.confirm_until(0).await;
    println!(
        "{} published, {} of them were already in the stream",
        publisher.published, publisher.duplicates
    );
    sent.and(confirmed)
}

/// Sends messages without waiting for each confirmation.
struct Publisher {
    context: Context,
    unconfirmed: VecDeque<(Delivery, PublishAckFuture)>,
    published: u64,
    duplicates: u64,
}

impl Publisher {
    async fn send_all(&mut self, input: impl BufRead) -> Result<(), BoxError> {
        for (index, line) in input.lines().enumerate() {
            let sent = async { self.send_line(&line?).await }.await;
            sent.map_err(|error| format!("line {}: {error}", index + 1))?;
            self.confirm_until(UNCONFIRMED).await?;
        }
        Ok(())
    }

    async fn send_line(&mut self, line: &str) -> Result<(), BoxError> {
        let line = line.trim_start_matches(BYTE_ORDER_MARK).trim();
        if !line.is_empty() {
            let delivery = serde_json::from_str(line)?;
            let confirmation = self.send(&delivery).await?;
            self.unconfirmed.push_back((delivery, confirmation));
        }
        Ok(())
    }

    async fn send(&self, delivery: &Delivery) -> Result<PublishAckFuture, BoxError> {
        let mut headers = HeaderMap::new();
        for (name, value) in &delivery.headers {
            headers.insert(name.parse::<HeaderName>()?, value.parse::<HeaderValue>()?);
        }
        let subject = delivery.subject.clone();
        let payload = delivery.payload.get().to_owned().into();
        Ok(self.context.publish_with_headers(subject, headers, payload).await?)
    }

    /// Waits until at most `remaining` messages are unconfirmed.
    async fn confirm_until(&mut self, remaining: usize) -> Result<(), BoxError> {
        while self.unconfirmed.len() > remaining {
            if let Some((delivery, confirmation)) = self.unconfirmed.pop_front() {
                self.confirm(&delivery, confirmation).await?;
            }
        }
        Ok(())
    }

    async fn confirm(&mut self, delivery: &Delivery, confirmation: PublishAckFuture) -> Result<(), BoxError> {
        let mut answer = confirmation.await;
        for repetition in 0..REPETITIONS {
            if !answer.as_ref().is_err_and(is_being_replicated) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50) * repetition).await;
            answer = self.send(delivery).await?.await;
        }
        self.duplicates += u64::from(answer?.duplicate);
        self.published += 1;
        Ok(())
    }
}

/// A cluster refuses a message while it replicates another one with the same id. That one may still get lost, so the
/// refusal does not mean that the stream has the message.
fn is_being_replicated(error: &PublishError) -> bool {
    let cause = error
        .source()
        .and_then(|cause| cause.downcast_ref::<jetstream::Error>());
    cause.is_some_and(|cause| cause.error_code() == ErrorCode::STREAM_DUPLICATE_MESSAGE_CONFLICT)
}

fn open(input: Option<PathBuf>) -> Result<Box<dyn BufRead>, BoxError> {
    let capture = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/data/order-deliveries.ndjson");
    let path = input.unwrap_or_else(|| capture.into());
    if path.as_os_str() == "-" {
        return Ok(Box::new(io::stdin().lock()));
    }
    let file = File::open(&path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(Box::new(BufReader::new(file)))
}
