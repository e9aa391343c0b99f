//! What checkpoints cost if one process or three read a durable consumer, whose filter selects every other message.
//!
//! A process is a task with its own connections and its own store. The variable `MESSAGES` sets the work of one run.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use inbox::nats::JetStream;
use inbox::nats::async_nats::HeaderMap;
use inbox::nats::async_nats::jetstream::consumer::pull;
use inbox::nats::async_nats::jetstream::stream;
use inbox::{Checkpoint, Checkpointing, Consumer};
use inbox_test_servers::unique_name;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::setup::{BATCH, CONCURRENCY, PREFETCH, Setup, Work, number, write_effects};
use crate::{LONG_ROUNDS, median};

const STREAM: &str = "FILTERED";
const SUBJECTS: [&str; 2] = ["filtered.other", "filtered.wanted"];

pub(crate) async fn compare(nats: &str, postgres: &str) {
    let rounds = std::env::var("ROUNDS").map_or(LONG_ROUNDS, |rounds| rounds.parse().unwrap());
    let messages = std::env::var("MESSAGES").map_or(150_000, |messages| messages.parse().unwrap());
    let setups = join_all([(); 3].map(|()| Setup::connect(nats, postgres))).await;
    publish(&setups[0], messages).await;
    for processes in [&setups[..1], &setups[..]] {
        let (mut rates, mut longest_lag) = (vec![[0.0; 2]; rounds], Duration::ZERO);
        for (round, rates) in rates.iter_mut().enumerate() {
            for which in [round % 2, 1 - round % 2] {
                let (time, lag) = run(processes, [Checkpointing::Off, Checkpointing::On][which], messages).await;
                rates[which] = f64::from(messages) / time.as_secs_f64();
                longest_lag = longest_lag.max(lag);
            }
        }
        let [off, on] = [0, 1].map(|which| median(rates.iter().map(|rates| rates[which])));
        let ratios = || rates.iter().map(|[off, on]| on / off);
        println!(
            "processes: {}   Off {off:>6.0}/s   On {on:>6.0}/s   ratio {:.2} ({:.2} to {:.2})   the checkpoint is complete at \
             most {longest_lag:.1?} later",
            processes.len(),
            median(ratios()),
            ratios().fold(f64::MAX, f64::min),
            ratios().fold(0.0, f64::max),
        );
    }
    println!();
}

async fn publish(Setup { context, .. }: &Setup, messages: u32) {
    let config = stream::Config {
        name: STREAM.into(),
        subjects: SUBJECTS.map(Into::into).into(),
        ..stream::Config::default()
    };
    context.create_stream(config).await.unwrap();
    for numbers in (0..2 * messages as usize).collect::<Vec<_>>().chunks(1_000) {
        let mut confirmations = Vec::new();
        for n in numbers {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Msg-Id", format!("order-{n}").as_str());
            let sent = context.publish_with_headers(SUBJECTS[n % 2], headers, n.to_string().into());
            confirmations.push(sent.await.unwrap());
        }
        for confirmation in confirmations {
            confirmation.await.unwrap();
        }
    }
}

/// Returns the time until the server has all acks, and from then until the checkpoint accounts for them. The second shows
/// work that the processes have only put off.
async fn run(processes: &[Setup], checkpointing: Checkpointing, messages: u32) -> (Duration, Duration) {
    let (Setup { context, pool, inbox }, name) = (&processes[0], unique_name());
    let config = pull::Config {
        durable_name: Some(name.clone()),
        filter_subject: SUBJECTS[1].into(),
        max_ack_pending: 15_000,
        ..pull::Config::default()
    };
    let work = Work {
        context: context.clone(),
        consumer: context.create_consumer_on_stream(config, STREAM).await.unwrap(),
        checkpointing,
        messages,
        pool: pool.clone(),
        inbox: inbox.clone(),
    };

    let (start, (stop, stopped)) = (Instant::now(), watch::channel(()));
    let (mut counts, mut runs) = (Vec::new(), Vec::new());
    for Setup { context, inbox, .. } in processes {
        let durable = context.get_consumer_from_stream(&name, STREAM).await.unwrap();
        let (broker, mut stopped) = (JetStream::new(durable).unwrap(), stopped.clone());
        let consumer = Consumer::new(broker.context(context.clone()), inbox.clone())
            .checkpoints(checkpointing)
            .batch(BATCH)
            .concurrency(CONCURRENCY)
            .prefetch(PREFETCH)
            .until(async move { stopped.changed().await.unwrap_or_default() });
        counts.push(consumer.counts());
        runs.push(tokio::spawn(consumer.run_batches(async |tx, messages| {
            write_effects(tx, messages.iter().map(|message| number(&message.payload)).collect()).await
        })));
    }
    let finished = || counts.iter().map(|counts| counts.get().processed).sum::<u64>();
    while finished() < messages.into() || work.consumer.get_info().await.unwrap().num_ack_pending > 0 {
        sleep(Duration::from_millis(5)).await;
    }
    let time = start.elapsed();

    let is_complete = |one: &Checkpoint| one.next > 2 * u64::from(messages) && one.unsurveyed.is_none();
    while checkpointing == Checkpointing::On && !inbox.checkpoints().await.unwrap().iter().any(is_complete) {
        sleep(Duration::from_millis(50)).await;
    }
    let lag = start.elapsed().saturating_sub(time);
    drop(stop);
    for run in runs {
        run.await.unwrap().unwrap();
    }
    work.check_and_clear().await;
    (time, lag)
}
