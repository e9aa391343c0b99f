//! The time until a consumer with a retention has its first message, on a Redis with other keys.

use std::time::{Duration, Instant};

use inbox::redis::RedisInbox;
use inbox::{BoxError, Consumer, Inbox, MemoryBroker};
use inbox_benches::ledgers::Result;
use inbox_test_servers::Redis;

const ROUNDS: usize = 7;
const RETENTION: Duration = Duration::from_secs(30 * 24 * 3_600);

pub(crate) async fn compare() -> Result {
    let servers = [50_000, 500_000].map(|keys| {
        let server = Redis::start(&["--enable-debug-command", "local"]);
        server.run(&format!("DEBUG POPULATE {keys}"));
        assert!(server.run("DBSIZE").contains(&keys.to_string()));
        server
    });
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        for (server, times) in servers.iter().zip(&mut times) {
            times.push(first_message(server, round).await?);
        }
    }
    let [small, large] = times.map(|mut times| *times.select_nth_unstable(ROUNDS / 2).1);
    let ratio = large.div_duration_f64(small);
    println!("the first message takes {large:.1?}, or {ratio:.2} of the time with a tenth of the keys (about 1)");
    Ok(())
}

async fn first_message(server: &Redis, round: usize) -> Result<Duration> {
    let builder = RedisInbox::builder().accept_risk(inbox::Risk::LossOnCrash);
    let inbox = Inbox::new(builder.connect(server.url().as_str()).await?, "billing")?;
    inbox.setup().await?;
    let broker = MemoryBroker::new();
    broker.publish("orders", &round.to_string(), "250");
    let consumer = Consumer::new(broker.clone(), inbox).retention(RETENTION);
    let began = Instant::now();
    tokio::select! {
        ended = consumer.run(async |_, _| Ok::<_, BoxError>(())) => Err(format!("{ended:?}").into()),
        () = broker.drained() => Ok(began.elapsed()),
    }
}
