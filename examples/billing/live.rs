//! Processes the messages of a JetStream stream.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use inbox::nats::JetStream;
use inbox::nats::async_nats::jetstream::consumer::PullConsumer;
use inbox::nats::async_nats::jetstream::consumer::pull::Config;
use inbox::nats::async_nats::jetstream::context::GetStreamErrorKind;
use inbox::nats::async_nats::jetstream::{self, Context, ErrorCode};
use inbox::nats::async_nats::{ConnectOptions, ServerAddr};
use inbox::{BoxError, Consumer, Error, Inbox, Message, Pending, PendingMessage, PendingState};

use crate::{Args, Delivery, Ledger, Payload, Result, Tx, crash_if};

/// The number of dead letters to read at a time.
const PAGE: u32 = 100;

pub(crate) async fn bill<L: Ledger>(ledger: &L, inboxes: &[Inbox<L::Inbox>], url: &str, args: &Args) -> Result<()> {
    let context = jetstream::new(connect(url).await?);
    let consumer = consumer(&context, &args.stream, &args.durable).await?;
    if args.retry {
        let mut retried = 0;
        for inbox in inboxes {
            for id in inbox.select_pending(PendingState::Dead, |_| true).await? {
                retried += usize::from(inbox.retry(id).await?);
            }
        }
        println!("{retried} dead letters retried");
    }
    let (started, group) = (&AtomicUsize::new(0), args.group.as_str());
    let (follow, waiting) = (args.follow, inboxes.to_vec());
    let shard_of = ledger.shard_of();
    let drained = consumer.clone();

    let counts = Consumer::new(JetStream::new(consumer)?, inboxes[0].clone())
        // A message that is not an order becomes a dead letter in the first shard.
        .sharded(inboxes.to_vec(), move |message| {
            serde_json::from_slice(&message.payload).map_or(0, |order: Payload| shard_of(&order.customer_id))
        })
        .batch(args.batch.map_or(100, usize::from))
        .concurrency(args.workers.get())
        // Short pauses, so that the example ends soon. The defaults suit most services.
        .backoff(Duration::from_millis(50), Duration::from_millis(200))
        .until(async move {
            tokio::select! {
                () = drained_and_retried(&drained, &waiting), if !follow => {}
                () = interrupted() => {}
            }
        })
        .run(async |tx: &mut Tx<L>, message: &Message| {
            let number = started.fetch_add(1, Ordering::Relaxed) + 1;
            let event = Delivery {
                number,
                id: message.id,
                subject: message.subject.clone(),
                order: serde_json::from_slice(&message.payload)
                    .map_err(|error| Error::poison(format!("not an order: {error}")))?,
            };
            fail_on_purpose(message, args)?;
            if event.is_order() {
                L::invoice(tx, group, &event).await?;
            }
            args.simulate_slow_work().await;
            crash_if(args.crash_at.is_some_and(|at| at.get() == number));
            if number % 10_000 == 0 {
                eprintln!("{number} messages");
            }
            Ok::<_, BoxError>(())
        })
        .await?;
    println!(
        "{} processed, {} duplicates, {} failed attempts, {} dead letters",
        counts.processed, counts.duplicates, counts.failed, counts.dead
    );
    let mut dead = Vec::new();
    for inbox in inboxes {
        dead.extend(dead_letters(inbox).await?);
    }
    for PendingMessage { message, error, .. } in &dead {
        let (id, attempts) = (&message.original_id, message.attempt);
        eprintln!("dead letter: event {id} failed {attempts} times: {error}");
    }
    if !dead.is_empty() {
        eprintln!("dead letters have no invoice; --retry retries them");
    }
    Ok(())
}

/// Returns an error for the events that `--fail-every` and `--poison` select by their position in the stream.
fn fail_on_purpose(message: &Message, args: &Args) -> Result<()> {
    let position = message
        .origin
        .rsplit('/')
        .next()
        .and_then(|position| position.parse::<usize>().ok());
    let position = position.unwrap_or_default();
    if args.poison.is_some_and(|poison| poison.get() == position) {
        return Err("every attempt fails, because of --poison".into());
    }
    if args.fail_every.is_some_and(|every| position % every == 0) && message.attempt <= 1 {
        return Err("the first attempt fails, because of --fail-every".into());
    }
    Ok(())
}

async fn dead_letters<S: Pending>(inbox: &Inbox<S>) -> Result<Vec<PendingMessage>> {
    let mut dead = Vec::new();
    loop {
        let page = inbox.list_pending(PendingState::Dead, dead.last(), PAGE).await?;
        if page.is_empty() {
            return Ok(dead);
        }
        dead.extend(page);
    }
}

/// Connects with the user name and password in the URL, which async-nats ignores.
async fn connect(url: &str) -> Result<inbox::nats::async_nats::Client> {
    let unreachable = |error: BoxError| format!("cannot connect to {}: {error}", redacted(url));
    let address: ServerAddr = url.parse().map_err(|error| unreachable(Box::new(error)))?;
    let options = match (address.username(), address.password()) {
        (Some(user), password) => {
            ConnectOptions::with_user_and_password(user.into(), password.unwrap_or_default().into())
        }
        (None, _) => ConnectOptions::new(),
    };
    Ok(options
        .connect(address)
        .await
        .map_err(|error| unreachable(Box::new(error)))?)
}

fn redacted(url: &str) -> &str {
    url.rsplit('@').next().unwrap_or(url)
}

async fn consumer(context: &Context, stream: &str, durable: &str) -> Result<PullConsumer> {
    let found = context.get_stream(stream).await.map_err(|error| match error.kind() {
        GetStreamErrorKind::JetStream(why) if why.error_code() == ErrorCode::STREAM_NOT_FOUND => {
            format!("cannot find the stream {stream:?}: {why}; create it with the example `publish`")
        }
        _ => format!(
            "cannot look up the stream {stream:?}: {error}; check that the server has JetStream (nats-server -js) and \
             that this user may use it"
        ),
    })?;
    let config = Config {
        durable_name: Some(durable.into()),
        ..Config::default()
    };
    Ok(found
        .get_or_create_consumer(durable, config)
        .await
        .map_err(|error| format!("cannot create the consumer {durable:?} of stream {stream:?}: {error}"))?)
}

/// Returns when all messages are acknowledged, and no message is waiting in the store.
async fn drained_and_retried<S: Pending>(consumer: &PullConsumer, inboxes: &[Inbox<S>]) {
    loop {
        let info = consumer.get_info().await;
        let mut is_done = info.is_ok_and(|info| info.num_pending == 0 && info.num_ack_pending == 0);
        for inbox in inboxes {
            let pending = inbox.count_pending().await;
            is_done &= pending.is_ok_and(|pending| pending.waiting + pending.running == 0);
        }
        if is_done {
            return;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Returns after Ctrl-C or SIGTERM.
async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    let Ok(mut terminate) = signal(SignalKind::terminate()) else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => {}
        _ = terminate.recv() => {}
    }
}
