//! What `write_states.rs` stores, and `check_states.rs` expects. This file also compiles with the commit 83baed9.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use inbox_consumer::{Consumer, IdSource, MemoryBroker, OrderedIds, Outbox, Route, Routes};
use inbox_core::{BoxError, Error, Inbox, Message, MessageId, NewMessage, Pending, Result, Timer, Transactions};
use tokio::sync::RwLock;

pub(crate) const LIMITS: &str = "limited-routes";
pub(crate) const CAPS: &str = "capped-routes";
pub(crate) const HOLDS: &str = "held-routes";
pub(crate) const REQUESTS: &str = "requests";
pub(crate) const PAUSED_TIMERS: &str = "paused-timers";
pub(crate) const ORDERED: &str = "ordered";
pub(crate) const SWITCHING: &str = "switching";
pub(crate) const SWITCHED: &str = "switched";

/// These come before, during and after the switch to ordered ids.
pub(crate) const ORDERS: [&str; 3] = ["order-5", "order-15", "order-25"];

/// The number of routes, and of the messages that `enqueue_for_each_route` adds.
pub(crate) const ROUTES: usize = 7;

pub(crate) const HOUR: Duration = Duration::from_secs(3600);
pub(crate) const HOLD: Duration = Duration::from_secs(360 * 24 * 3600);

#[derive(Clone, Copy)]
pub(crate) enum Restriction {
    None,
    OncePer(Duration),
    OneAtATime,
}

/// What the step of each route does.
#[derive(Clone, Copy)]
pub(crate) enum Step {
    Succeeds,
    #[allow(dead_code, reason = "only `write_states.rs` needs it")]
    HoldsBack,
    LastsUntilTheStop,
}

/// One run of a consumer that has a route of each kind.
#[derive(Clone)]
pub(crate) struct Run {
    restriction: Restriction,
    step: Step,
    calls: Arc<Mutex<Vec<Message>>>,
    /// Locked until the consumer is told to stop.
    running: Arc<RwLock<()>>,
}

impl Run {
    pub(crate) fn new(restriction: Restriction, step: Step) -> Self {
        Self {
            restriction,
            step,
            calls: Arc::default(),
            running: Arc::default(),
        }
    }

    /// Returns the messages whose step has begun.
    pub(crate) fn calls(&self) -> Vec<Message> {
        self.calls.lock().unwrap().clone()
    }

    pub(crate) async fn until<S: Transactions>(&self, inbox: &Inbox<S>, is_done: impl AsyncFnMut() -> bool) {
        self.consume(MemoryBroker::new(), inbox, is_done).await.unwrap();
    }

    /// Returns how many messages were processed. A step can also run for a duplicate.
    async fn consume<S: Transactions>(
        &self,
        broker: MemoryBroker,
        inbox: &Inbox<S>,
        mut is_done: impl AsyncFnMut() -> bool,
    ) -> Result<u64> {
        let running = self.running.write().await;
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let consumer = Consumer::new(broker, inbox.clone()).concurrency(2 * ROUTES);
        let consumer = consumer.until(async { drop(stopped.await) });
        let watch = async {
            while !is_done().await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            drop(stop);
            drop(running);
            Ok(())
        };
        let (counts, ()) = tokio::try_join!(Box::pin(consumer.run_parallel(self.routes())), watch)?;
        Ok(counts.processed)
    }

    fn routes<Tx: Send + 'static>(&self) -> Routes<Tx, Self> {
        let restrict = |route: Route| match self.restriction {
            Restriction::None => route,
            Restriction::OncePer(period) => route.rate_limit(1, period),
            Restriction::OneAtATime => route.concurrency(1),
        };
        let shared = match self.restriction {
            Restriction::OncePer(period) => Route::subject("labels").shared_rate_limit("carrier", 1, period),
            _ => restrict(Route::subject("labels")),
        };
        let mut routes = Routes::new(self.clone()).on_prepared(shared, step, handle);
        for route in [
            Route::subject("orders"),
            Route::subject("mails.*"),
            Route::header("Shop", "Zürich \"Nord\""),
            Route::cloud_event("order.paid"),
            Route::json_field("type", "refund"),
            Route::json_field("/detail/state", "stopped"),
        ] {
            routes = routes.on_prepared(restrict(route), step, handle);
        }
        routes
    }
}

async fn step((): (), run: &Run, message: &Message) -> Result<(), BoxError> {
    run.calls.lock().unwrap().push(message.clone());
    match run.step {
        Step::Succeeds => {}
        Step::HoldsBack => return Err(Error::hold_back(HOLD, "too many requests").into()),
        Step::LastsUntilTheStop => drop(run.running.read().await),
    }
    Ok(())
}

async fn handle<Tx>(_: &mut Tx, (): ()) -> Result<(), BoxError> {
    Ok(())
}

pub(crate) async fn enqueue_for_each_route<S: Transactions>(inbox: &Inbox<S>, round: &str) {
    let new = |route: &str, payload: &str| NewMessage::new(format!("{round}-{route}"), payload).unwrap();
    let messages: [NewMessage; ROUTES] = [
        new("shared", "{}").subject("labels"),
        new("subject", "{}").subject("orders"),
        new("pattern", "{}").subject("mails.welcome"),
        new("header", "{}").header("Shop", "Zürich \"Nord\""),
        new("event", "{}")
            .header("ce_specversion", "1.0")
            .header("ce_type", "order.paid"),
        new("field", r#"{"type": "refund"}"#),
        new("pointer", r#"{"detail": {"state": "stopped"}}"#),
    ];
    let mut tx = inbox.store().begin().await.unwrap();
    for message in messages {
        inbox.enqueue(&mut tx, message).await.unwrap();
    }
    inbox.store().commit(tx).await.unwrap();
}

/// Returns why messages wait, which versions before 0.2 stored as their error.
pub(crate) async fn reasons<S: Pending>(inbox: &Inbox<S>) -> BTreeSet<String> {
    let pending = inbox.list_pending(None, None, 100).await.unwrap();
    let errors = pending.into_iter().map(|pending| pending.error);
    errors.filter(|error| !error.is_empty()).collect()
}

/// Gives each route two messages, and stops when one of them waits. Returns their reasons.
#[allow(dead_code, reason = "only `write_states.rs` needs it")]
pub(crate) async fn leave_backlogs<S: Transactions + Pending>(
    inbox: &Inbox<S>,
    restriction: Restriction,
) -> BTreeSet<String> {
    enqueue_for_each_route(inbox, "first").await;
    enqueue_for_each_route(inbox, "second").await;
    let run = Run::new(restriction, Step::LastsUntilTheStop);
    let mut found = BTreeSet::new();
    let all_wait = async || {
        found = reasons(inbox).await;
        found.len() == ROUTES && run.calls().len() == ROUTES
    };
    run.until(inbox, all_wait).await;
    found
}

pub(crate) fn timer(name: &str) -> Timer {
    Timer::new(name, name).unwrap().subject("orders")
}

pub(crate) fn ids_of(group: &str) -> OrderedIds {
    let ids = IdSource::header("id").ordered();
    match group {
        SWITCHING => ids.switching_at(10),
        SWITCHED => ids.switched_during(10..20),
        _ => ids,
    }
}

/// Returns how many of the orders were new.
pub(crate) async fn deliver<S: Transactions>(inbox: &Inbox<S>, ids: IdSource, orders: &[&str]) -> Result<u64> {
    let broker = MemoryBroker::new().ids(ids);
    for order in orders {
        broker.publish_with_headers("orders", [("id", *order)].into_iter().collect(), "{}");
    }
    let run = Run::new(Restriction::None, Step::Succeeds);
    run.consume(broker.clone(), inbox, async || broker.unacknowledged() == 0)
        .await
}

/// Sends the follow-up of a message with an ordered id. Returns the number of messages in the outbox.
pub(crate) async fn send_follow_up<S: Transactions + Pending>(inbox: &Inbox<S>) -> usize {
    let outbox = Outbox::new(inbox).unwrap().ordered_ids_from(0);
    let cause = Message::new(MessageId::ordered(5, "order-5").unwrap(), "{}");
    let follow_up = outbox.follow_up_as(&cause, "invoice", "{}").subject("invoices");
    let mut tx = inbox.store().begin().await.unwrap();
    outbox.send(&mut tx, follow_up).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    outbox.inbox().list_pending(None, None, 10).await.unwrap().len()
}
