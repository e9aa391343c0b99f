//! Retries of id-less dead letters that wait in the store for a rate limit, a concurrency limit or a hold.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox_consumer::{Consumer, IdSource, MemoryBroker, Route, Routes};
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{
    BoxError, Error, Headers, Inbox, MemoryInbox, MemoryTx, MessageId, Outcome, PendingMessage, PendingState, Result,
};
use inbox_test_support::warnings;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::store::Effects;
use crate::timers::{MINUTE, SECOND};

const HANDLER_TIME: Duration = Duration::from_millis(20);

/// Both limits allow 100 messages per second.
const LIMITS: [Limit; 2] = [Limit::PerSecond(100), Limit::Concurrency(2)];

#[derive(Debug, Clone, Copy)]
enum Limit {
    None,
    PerSecond(u32),
    PerMinute(u32),
    Concurrency(usize),
}

impl Limit {
    fn route(self) -> Route {
        let route = Route::subject("orders");
        match self {
            Self::None => route,
            Self::PerSecond(runs) => route.rate_limit(runs, SECOND),
            Self::PerMinute(runs) => route.rate_limit(runs, MINUTE),
            Self::Concurrency(runs) => route.concurrency(runs),
        }
    }
}

#[derive(Default)]
struct Handler {
    starts: Mutex<Vec<Instant>>,
    error: Mutex<Option<Error>>,
}

async fn handle(tx: &mut MemoryTx<Effects>, event: String, handler: &Arc<Handler>) -> Result<(), BoxError> {
    handler.starts.lock().push(Instant::now());
    sleep(HANDLER_TIME).await;
    if let Some(error) = handler.error.lock().clone() {
        return Err(error.into());
    }
    tx.apply(move |effects| effects.push(event));
    Ok(())
}

#[derive(Clone, Default)]
struct RequestCounter(Arc<AtomicUsize>);

impl<S: Sync> Hook<S> for RequestCounter {
    async fn around<T: Send>(&self, _: &S, _: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        self.0.fetch_add(1, Relaxed);
        work.await
    }
}

struct Service {
    inbox: Inbox<MemoryInbox<Effects>>,
    broker: MemoryBroker,
    handler: Arc<Handler>,
    requests: RequestCounter,
}

impl Service {
    /// Dead-letters the events for their missing ids, and retries them as an operator would.
    async fn with_retries(events: impl IntoIterator<Item = usize>) -> Self {
        let service = Self {
            inbox: crate::timers::billing(),
            broker: MemoryBroker::new().ids(IdSource::header("Message-Id")),
            handler: Arc::default(),
            requests: RequestCounter::default(),
        };
        service.publish(events);
        service.run(Limit::None, sleep(SECOND)).await;
        assert!(service.effects().is_empty());
        service.retry_all().await;
        service.requests.0.store(0, Relaxed);
        service
    }

    fn with_fallback(mut self) -> Self {
        let source = IdSource::header("Message-Id").or(IdSource::header("Event-Id"));
        self.broker = self.broker.ids(source);
        self
    }

    fn publish(&self, events: impl IntoIterator<Item = usize>) {
        for event in events {
            let id = event.to_string();
            let headers = Headers::from_iter([("Event-Id", id.as_str())]);
            self.broker.publish_with_headers("orders", headers, id);
        }
    }

    /// Runs a new instance until `scenario` ends.
    async fn run(&self, limit: Limit, scenario: impl Future<Output = ()>) {
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let store = Hooked {
            store: self.inbox.store().clone(),
            hook: self.requests.clone(),
        };
        let consumer = Consumer::new(self.broker.clone(), Inbox::new(store, "billing").unwrap())
            .concurrency(4)
            .until(async { stopped.await.unwrap() });
        let routes = Routes::new(Arc::clone(&self.handler)).on(limit.route(), handle);
        let (result, ()) = tokio::join!(consumer.run_parallel(routes), async {
            scenario.await;
            stop.send(()).unwrap();
        });
        result.unwrap();
    }

    async fn list(&self, state: PendingState) -> Vec<PendingMessage> {
        self.inbox.list_pending(state, None, 10_000).await.unwrap()
    }

    async fn retry_all(&self) {
        for dead in self.list(PendingState::Dead).await {
            assert!(self.inbox.retry_checked(dead.message.id).await.unwrap());
        }
    }

    fn effects(&self) -> Vec<usize> {
        let effects = self.inbox.store().state(Clone::clone);
        let mut events: Vec<usize> = effects.iter().map(|event| event.parse().unwrap()).collect();
        events.sort_unstable();
        events
    }

    #[track_caller]
    fn assert_each_ran_once(&self, events: usize) {
        let effects = self.effects();
        assert_eq!(effects.len(), events);
        assert!(effects.into_iter().eq(0..events));
    }
}

#[tokio::test(start_paused = true)]
async fn resent_event_runs_after_its_retry_waited_failed_and_was_forgotten() {
    for limit in [Limit::PerSecond(5), Limit::Concurrency(1)] {
        let service = Service::with_retries(0..40).await.with_fallback();
        *service.handler.error.lock() = Some(Error::poison("test failure"));
        service.run(limit, sleep(MINUTE)).await;
        let dead_letters = service.list(PendingState::Dead).await;
        assert_eq!(dead_letters.len(), 40);
        for dead in dead_letters {
            assert!(service.inbox.discard(dead.message.id).await.unwrap());
            assert!(service.inbox.forget(dead.message.id).await.unwrap());
        }

        *service.handler.error.lock() = None;
        service.publish(0..40);
        service.run(limit, sleep(MINUTE)).await;
        service.assert_each_ran_once(40);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_that_waited_before_the_fallback_was_deployed_records_its_id() {
    for limit in [Limit::PerSecond(5), Limit::Concurrency(1)] {
        let service = Service::with_retries(0..40).await;
        service.run(limit, sleep(5 * HANDLER_TIME)).await;
        let without_record = service.effects();
        assert!(without_record.len() < 10);

        let service = service.with_fallback();
        service.run(limit, sleep(15 * SECOND)).await;
        service.assert_each_ran_once(40);
        service.publish((0..40).filter(|event| !without_record.contains(event)));
        service.run(limit, sleep(MINUTE)).await;
        service.assert_each_ran_once(40);
    }
}

#[tokio::test(start_paused = true)]
async fn duplicate_is_found_before_it_waits_while_the_original_record_still_exists() {
    let service = Service::with_retries(0..40).await.with_fallback();
    let originals = (0..40).map(|event| MessageId::new(event.to_string()).unwrap());
    for id in originals.clone() {
        let outcome = service.inbox.process(id, async |_| Ok::<_, Error>(())).await.unwrap();
        assert!(matches!(outcome, Outcome::Processed(())));
    }
    let scenario = async {
        sleep(10 * SECOND).await;
        for id in originals {
            assert!(service.inbox.forget(id).await.unwrap());
        }
        sleep(60 * MINUTE).await;
    };
    service.run(Limit::PerMinute(1), Box::pin(scenario)).await;
    assert!(service.effects().is_empty());
    assert_eq!(service.list(PendingState::Dead).await.len(), 40);
}

#[tokio::test(start_paused = true)]
async fn held_retries_have_no_record_and_resume_when_the_hold_is_ended() {
    let service = Service::with_retries(0..40).await.with_fallback();
    *service.handler.error.lock() = Some(Error::hold_back(600 * MINUTE, "429"));
    let scenario = async {
        sleep(5 * MINUTE).await;
        for event in 0..40 {
            let id = MessageId::new(event.to_string()).unwrap();
            assert!(service.inbox.find(id).await.unwrap().is_none());
        }
        *service.handler.error.lock() = None;
        let hold = service.inbox.holds().await.unwrap().remove(0);
        assert!(service.inbox.end_hold(&hold.id).await.unwrap());
        sleep(10 * SECOND).await;
    };
    service.run(Limit::PerSecond(10), scenario).await;
    service.assert_each_ran_once(40);
}

#[tokio::test(start_paused = true)]
async fn waiting_retries_run_after_their_limit_is_removed() {
    for (limit, bound) in [(Limit::PerMinute(1), 2 * MINUTE), (Limit::Concurrency(1), 11 * MINUTE)] {
        let service = Service::with_retries((0..40).chain(0..40)).await.with_fallback();
        service.run(limit, sleep(20 * HANDLER_TIME)).await;
        assert!(service.effects().len() < 30);
        service.run(Limit::None, sleep(bound)).await;
        service.assert_each_ran_once(40);
        assert_eq!(service.list(PendingState::Dead).await.len(), 40);
    }
}

#[tokio::test(start_paused = true)]
async fn duplicates_that_an_operator_retries_use_the_limit_of_a_long_idle_instance() {
    for limit in LIMITS {
        let service = Service::with_retries((0..200).chain(0..200)).await.with_fallback();
        let scenario = async {
            sleep(5 * MINUTE).await;
            service.assert_each_ran_once(200);
            service.retry_all().await;
            sleep(5 * SECOND).await;
        };
        service.run(limit, scenario).await;
        assert_eq!(service.effects().len(), 400);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_instance_finds_the_retries_that_a_stopped_instance_left_waiting() {
    let limit = Limit::Concurrency(1);
    let service = Service::with_retries(0..40).await.with_fallback();
    *service.handler.error.lock() = Some(Error::poison("test failure"));
    let scenario = async {
        sleep(5 * MINUTE).await;
        *service.handler.error.lock() = None;
        service.retry_all().await;
        service.run(limit, sleep(HANDLER_TIME)).await;
        let waiting = service.list(PendingState::Waiting).await;
        assert!(waiting.iter().filter(|row| row.is_throttled()).count() > 30);
        sleep(35 * SECOND).await;
    };
    service.run(limit, Box::pin(scenario)).await;
    service.assert_each_ran_once(40);
}

/// Runs the retries beside as many new messages, which arrive at 80% of the limit. Returns the number of store requests.
async fn drain_beside_other_traffic(limit: Limit, retries: usize) -> usize {
    let service = Service::with_retries(0..retries).await.with_fallback();
    let scenario = async {
        for event in retries..2 * retries {
            service.publish([event]);
            sleep(SECOND / 80).await;
        }
        sleep(SECOND / 100 * u32::try_from(retries).unwrap()).await;
    };
    service.run(limit, scenario).await;
    service.assert_each_ran_once(2 * retries);

    let (window, allowed) = match limit {
        Limit::Concurrency(runs) => (HANDLER_TIME, runs),
        // 1,000 runs plus the documented burst.
        _ => (10 * SECOND, 1_031),
    };
    let starts = service.handler.starts.lock();
    assert_eq!(starts.len(), 2 * retries);
    assert!(
        starts
            .windows(allowed + 1)
            .all(|runs| runs[allowed] - runs[0] >= window)
    );
    service.requests.0.load(Relaxed)
}

#[tokio::test(start_paused = true)]
async fn five_thousand_retries_keep_the_limit_and_need_linear_requests() {
    for limit in LIMITS {
        let few = drain_beside_other_traffic(limit, 1_000).await;
        let many = drain_beside_other_traffic(limit, 5_000).await;
        println!("{limit:?}: {few} requests for 1,000 retries, {many} for 5,000");
        assert!(2 * many <= 11 * few, "{limit:?}: {few}, {many}");
    }
}

#[tokio::test(start_paused = true)]
async fn warnings_about_retries_without_an_id_are_rate_limited() {
    let service = Service::with_retries(0..200).await;
    let run = service.run(Limit::Concurrency(2), sleep(10 * SECOND));
    assert_eq!(warnings("code=retry_without_id_*", Box::pin(run)).await.len(), 60);
}
