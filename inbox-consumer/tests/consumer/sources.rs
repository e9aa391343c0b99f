//! Consumers of one group that read different sources.

use std::time::Duration;

use inbox_consumer::{Broker, Committed, Consumer, Fetched, IdSource, MemoryBroker, Route, Routes};
use inbox_core::{BoxError, ErrorKind, Message, PendingState, Result, async_trait};
use inbox_test_support::warnings;
use tokio::time::sleep;

use crate::store::Tx;
use crate::timers::{Billing, MINUTE, SECOND, billing, effects};

/// A queue with a name.
struct Queue(&'static str, MemoryBroker);

#[async_trait]
impl Broker for Queue {
    type Receipt = usize;

    async fn fetch(&self, limit: usize) -> Result<Vec<Fetched<usize>>> {
        self.1.fetch(limit).await
    }

    async fn ack(&self, delivery: Committed<usize>) -> Result<()> {
        self.1.ack(delivery).await
    }

    async fn nack(&self, delivery: &usize, delay: Duration) -> Result<()> {
        self.1.nack(delivery, delay).await
    }

    async fn extend(&self, delivery: &usize) -> Result<()> {
        self.1.extend(delivery).await
    }

    fn ack_deadline(&self) -> Option<Duration> {
        self.1.ack_deadline()
    }

    fn id_source(&self) -> Option<IdSource> {
        self.1.id_source()
    }

    fn source(&self) -> Option<String> {
        Some(self.0.into())
    }
}

/// Fails the first attempt, and then writes `name` as the effect.
async fn handle(tx: &mut Tx, message: Message, name: &&'static str) -> Result<(), BoxError> {
    if message.attempt == 1 {
        return Err("500".into());
    }
    let name = (*name).to_owned();
    tx.apply(|effects| effects.push(name));
    Ok(())
}

fn consumer(
    inbox: &Billing,
    name: &'static str,
    messages: usize,
) -> Consumer<Queue, inbox_core::MemoryInbox<Vec<String>>> {
    let broker = MemoryBroker::new();
    for number in 0..messages {
        broker.publish("paid", &number.to_string(), "");
    }
    Consumer::new(Queue(name, broker), inbox.clone()).backoff(2 * SECOND, 2 * SECOND)
}

/// Runs a consumer of the queue `name` for a minute. Every queue gets the same three events.
async fn subscribe(inbox: &Billing, name: &'static str, shares_group: bool) -> Result<()> {
    let consumer = consumer(inbox, name, 3).until(sleep(MINUTE));
    let consumer = if shares_group { consumer.share_group() } else { consumer };
    let run = consumer.run_parallel(Routes::new(name).on("paid", handle));
    Box::pin(run).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn second_source_of_a_group_is_rejected_before_it_acks_a_fanned_out_event() {
    for (first_shares, second_shares) in [(false, false), (true, false), (false, true)] {
        let inbox = billing();
        let mail = async {
            sleep(MINUTE / 2).await;
            let error = subscribe(&inbox, "mail", second_shares).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput);
            for words in ["(invoices; mail)", "`Inbox::for_group`", "`Consumer::share_group`"] {
                assert!(error.to_string().contains(words), "{error}");
            }
            subscribe(&inbox.for_group("mail")?, "mail", false).await
        };
        tokio::try_join!(subscribe(&inbox, "invoices", first_shares), mail).unwrap();
        assert_eq!(effects(&inbox), [["invoices"; 3], ["mail"; 3]].concat());
    }
}

#[tokio::test(start_paused = true)]
async fn consumers_of_one_source_and_their_successor_need_no_option() {
    let inbox = billing();
    tokio::try_join!(subscribe(&inbox, "old", false), subscribe(&inbox, "old", false)).unwrap();
    subscribe(&inbox, "new", false).await.unwrap();
    assert_eq!(effects(&inbox), ["old"; 3]);
}

#[tokio::test(start_paused = true)]
async fn no_consumer_runs_or_drops_the_retries_of_another_source() {
    for route in [Route::subject("paid"), Route::subject("paid").concurrency(1)] {
        let inbox = billing();
        let routes = |name| Routes::new(name).on(route.clone(), handle);
        let dropping = Routes::new("dropping").on("shipped", handle).ignore_unknown();
        let end = || sleep(20 * SECOND);
        let sharing = |name, messages| consumer(&inbox, name, messages).share_group().until(end());
        let counts = tokio::try_join!(
            sharing("payments", 100).run_parallel(routes("payments")),
            sharing("refunds", 0).run_parallel(routes("refunds")),
            sharing("parcels", 0).run_parallel(dropping),
            Consumer::from_store(inbox.clone())
                .until(end())
                .run_parallel(routes("jobs")),
        );
        assert_eq!(counts.unwrap().0.processed, 100);
        assert_eq!(effects(&inbox), ["payments"; 100]);
    }
}

#[tokio::test(start_paused = true)]
async fn retries_of_a_renamed_queue_wait_with_a_warning_until_they_are_adopted() {
    let inbox = billing();
    let routes = |name| Routes::new(name).on("paid", handle);
    let old = consumer(&inbox, "old", 3).until(sleep(SECOND));
    old.run_parallel(routes("old")).await.unwrap();

    let new = consumer(&inbox, "new", 0).poll_interval(10 * SECOND);
    let run = async {
        new.until(sleep(65 * MINUTE)).run_parallel(routes("new")).await.unwrap();
    };
    let warnings = warnings("code=source_not_consumed", Box::pin(run)).await;
    assert!((30..=65).contains(&warnings.len()), "{}", warnings.len());
    let waiting = inbox.list_pending(PendingState::Waiting, None, 9).await.unwrap();
    let sources: Vec<String> = waiting.iter().filter_map(inbox_core::PendingMessage::source).collect();
    assert_eq!(sources, ["old"; 3]);

    let adopting = consumer(&inbox, "new", 0).adopt_source("old").until(sleep(SECOND));
    adopting.run_parallel(routes("new")).await.unwrap();
    assert_eq!(effects(&inbox), ["new"; 3]);
}
