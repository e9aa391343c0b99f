//! A burst of look-ups on Redis, and the files that it leaves open.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use inbox::redis::RedisInbox;
use inbox::{Inbox, MessageId};
use inbox_benches::ledgers::Result;
use inbox_test_servers::Redis;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::time::sleep;

use crate::REST;

pub(crate) async fn compare() -> Result {
    let server = Redis::start(&[]);
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = Some(1_024);
    setrlimit(Resource::Nofile, limit)?;
    let builder = RedisInbox::builder().accept_risk(inbox::Risk::LossOnCrash);
    let inbox = Inbox::new(builder.connect(server.url().as_str()).await?, "billing")?;
    inbox.setup().await?;

    let before = open_files()?;
    let small = burst(&inbox, 200).await?;
    let large = burst(&inbox, 2_000).await?;
    let ratio = large.div_duration_f64(small);
    println!("the look-ups take {large:.1?}, or {ratio:.1} of the time for a tenth of them (about 10)");
    sleep(REST).await;
    println!(
        "{} files are open after {REST:?} (about {before}, as before)",
        open_files()?
    );
    Ok(())
}

async fn burst(inbox: &Inbox<RedisInbox>, look_ups: usize) -> Result<Duration> {
    let id = MessageId::new("order-17")?;
    let began = Instant::now();
    let answers = join_all((0..look_ups).map(|_| inbox.find(id))).await;
    let took = began.elapsed();
    let failed = answers.iter().filter(|answer| answer.is_err()).count();
    println!(
        "{look_ups} look-ups leave {} files open, and {failed} fail (none)",
        open_files()?
    );
    Ok(took)
}

fn open_files() -> Result<usize> {
    Ok(std::fs::read_dir("/proc/self/fd")?.count())
}
