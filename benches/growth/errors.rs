//! What long errors cost in Redis and in the log, and how long operators wait for their groups.

use std::time::{Duration, Instant};

use inbox::redis::RedisInbox;
use inbox::{Consumer, Inbox, MemoryBroker, NewMessage, PendingFilter, PendingMessage, PendingState, Transactions};
use inbox_benches::ledgers::Result;
use inbox_test_servers::Redis;
use inbox_test_support::{Logs, OneMessage};

use crate::{MB, WAIT, figure};

const MESSAGES: u64 = 1_000;

pub(crate) async fn compare() -> Result {
    let [new_short, old_short] = measure(20_000).await?;
    let [new, old] = measure(200_000).await?;
    for (errors, time, short, target) in [
        ("cut", new, new_short, "about 1"),
        ("whole", old, old_short, "at most 10"),
    ] {
        let ratio = time.div_duration_f64(short);
        println!(
            "grouping {errors} errors takes {time:.2?}, or {ratio:.2} of the time at a tenth of the length ({target})"
        );
    }
    Ok(())
}

/// Returns the times to group the errors of this version, and those of an earlier one.
async fn measure(bytes: usize) -> Result<[Duration; 2]> {
    let server = Redis::start(&[]);
    let builder = RedisInbox::builder().accept_risk(inbox::Risk::LossOnCrash);
    let inbox = Inbox::new(builder.connect(server.url().as_str()).await?, "billing")?;
    inbox.setup().await?;
    let error = format!("invalid type: string {:?}, expected u64", "x".repeat(bytes));
    let logged = fail(&inbox, &error).await? / MB;
    let stored = figure(&server.run("INFO memory"), "used_memory:")? / MB;
    println!("errors of {bytes} bytes leave {stored} MB in Redis and {logged} MB of log (the same for any length)");

    let earlier = inbox.for_group("earlier")?;
    store_whole(&earlier, &error).await?;
    Ok([group(&inbox).await?, group(&earlier).await?])
}

/// Returns the bytes of the log.
async fn fail(inbox: &Inbox<RedisInbox>, error: &str) -> Result<usize> {
    let (logs, _guard) = Logs::warnings();
    let broker = MemoryBroker::new();
    for number in 0..MESSAGES {
        broker.publish("orders", &number.to_string(), "250");
    }
    let consumer = Consumer::new(broker, inbox.clone()).attempts(3);
    let counts = consumer.counts();
    tokio::select! {
        ended = consumer.run(async |_, _| Err::<(), _>(error.to_owned())) => return Err(format!("{ended:?}").into()),
        () = WAIT.until("the dead letters", || counts.get().dead == MESSAGES) => {}
    }
    assert_eq!(logs.count("code=message_failed") as u64, 3 * MESSAGES);
    Ok(logs.take_text().len())
}

async fn store_whole(inbox: &Inbox<RedisInbox>, error: &str) -> Result {
    for number in 0..MESSAGES {
        let message = NewMessage::new(number.to_string(), "250")?.message;
        let mut dead = PendingMessage::new(inbox.group().clone(), message, PendingState::Dead);
        dead.error = error.into();
        let mut tx = inbox.store().begin().await?;
        assert!(inbox.try_claim(&mut tx, dead.message.id).await?.is_new());
        assert!(inbox.store().park(&mut tx, &dead, Duration::ZERO).await?);
        inbox.store().commit(tx).await?;
    }
    Ok(())
}

/// Does the work of `inbox pending list --by-error`.
async fn group(inbox: &Inbox<RedisInbox>) -> Result<Duration> {
    let began = Instant::now();
    let dead = PendingFilter::new().state(PendingState::Dead);
    assert_eq!(inbox.group_errors(&dead, 1).await?.groups[0].count, MESSAGES);
    Ok(began.elapsed())
}
