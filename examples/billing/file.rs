//! Processes the deliveries of a file.

use std::num::NonZeroUsize;
use std::path::Path;
use std::time::{Duration, Instant};

use inbox::{BoxError, Inbox, MessageId, Outcome};

use crate::Result;
use crate::args::{Args, crash_if};
use crate::ledger::{Delivery, Ledger, Tx};
use crate::support::input;

/// How long a delivery from a file is tried again after temporary errors, such as conflicts or a failover. MongoDB keeps
/// the locks of a crashed process for up to 90 seconds.
const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Default)]
struct Counts {
    deliveries: usize,
    duplicates: usize,
    invoices: usize,
}

pub(crate) async fn bill<L: Ledger>(ledger: &L, inboxes: &[Inbox<L::Inbox>], args: &Args) -> Result<()> {
    let mut counts = Counts::default();
    // Process the deliveries before an invalid line, and then report that line.
    let mut invalid = None;
    let shard_of = ledger.shard_of();
    let mut batches: Vec<Vec<Delivery>> = inboxes.iter().map(|_| Vec::new()).collect();
    for delivery in deliveries(args.input.as_deref())? {
        let delivery = match delivery {
            Ok(delivery) => delivery,
            Err(error) => {
                invalid = Some(error);
                break;
            }
        };
        let shard = shard_of(&delivery.order.customer_id);
        let batch = &mut batches[shard];
        batch.push(delivery);
        if batch.len() == args.batch.map_or(1, NonZeroUsize::get) {
            handle::<L>(&inboxes[shard], batch, args, &mut counts).await?;
            batch.clear();
        }
    }
    for (inbox, batch) in inboxes.iter().zip(&batches) {
        handle::<L>(inbox, batch, args, &mut counts).await?;
    }
    if let Some(at) = args.crash_at.filter(|at| at.get() > counts.deliveries) {
        eprintln!(
            "billing: there are only {} deliveries, so it did not crash at {at}",
            counts.deliveries
        );
    }
    if let Some(error) = invalid {
        return Err(format!("{error}; the {} deliveries before it were processed", counts.deliveries).into());
    }

    println!("deliveries          {:>12}", counts.deliveries);
    println!("duplicates skipped  {:>12}", counts.duplicates);
    println!("new invoices        {:>12}", counts.invoices);
    Ok(())
}

/// Processes deliveries, one by one or as a batch, until none is in flight.
async fn handle<L: Ledger>(
    inbox: &Inbox<L::Inbox>,
    batch: &[Delivery],
    args: &Args,
    counts: &mut Counts,
) -> Result<()> {
    let crash_at = args.crash_at.map(NonZeroUsize::get);
    let effect = async |tx: &mut Tx<L>, delivery: &Delivery| {
        // Other subjects have no effect.
        if delivery.is_order() {
            L::invoice(tx, inbox.group().as_str(), delivery).await?;
        }
        args.simulate_slow_work().await;
        crash_if(crash_at == Some(delivery.number));
        Ok::<_, BoxError>(())
    };
    let mut waiting: Vec<&Delivery> = batch.iter().collect();
    let start = Instant::now();
    while !waiting.is_empty() {
        let outcomes = if args.batch.is_some() {
            inbox
                .process_batch(
                    &waiting,
                    |delivery| delivery.id,
                    async |tx, new| {
                        for delivery in new {
                            effect(tx, delivery).await?;
                        }
                        Ok::<_, BoxError>(())
                    },
                )
                .await
        } else {
            let delivery = waiting[0];
            vec![inbox.process(delivery.id, async |tx| effect(tx, delivery).await).await]
        };
        let mut again = Vec::new();
        for (delivery, outcome) in waiting.into_iter().zip(outcomes) {
            if outcome.as_ref().is_err_and(inbox::Error::is_retryable) && start.elapsed() < PATIENCE {
                again.push(delivery);
                continue;
            }
            match outcome.map_err(|error| format!("delivery {}: {error:#}", delivery.number))? {
                Outcome::Processed(()) => counts.invoices += usize::from(delivery.is_order()),
                Outcome::Duplicate(_) => {
                    crash_if(crash_at == Some(delivery.number));
                    counts.duplicates += 1;
                }
                // A consumer does not acknowledge this delivery, so a broker would redeliver it.
                Outcome::InFlight(_) => {
                    again.push(delivery);
                    continue;
                }
            }
            counts.deliveries += 1;
            if counts.deliveries % 10_000 == 0 {
                eprintln!("{} deliveries", counts.deliveries);
            }
        }
        waiting = again;
        if !waiting.is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

fn deliveries(path: Option<&Path>) -> Result<impl Iterator<Item = Result<Delivery>>> {
    let mut number = 0;
    input::read(path, move |line| {
        number += 1;
        Ok(Delivery {
            number,
            id: MessageId::new(line.id()?)?,
            subject: line.subject,
            order: line.payload,
        })
    })
}
