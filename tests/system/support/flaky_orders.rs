//! A shop whose handlers fail at random, on any store.

#![allow(clippy::missing_errors_doc, reason = "the errors are random on purpose")]

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use inbox::{BoxError, Broker, Consumer, EnqueueIn, Error, Inbox, Message, NewMessage, Route, Routes, Transactions};

pub const KEYS: u32 = 7;
/// The subjects of a route without a step, and of a route with one.
pub const SUBJECTS: [&str; 2] = ["plain", "stepped"];

const SEED: u64 = 1;
const ATTEMPTS: u32 = 2;

pub struct Shop<S> {
    /// An effect is a message for this group, because every store can enqueue, and keeps the order of a key.
    effects: Inbox<S>,
}

impl<S: Transactions + EnqueueIn<<S as inbox::InboxStore>::Tx>> Shop<S> {
    /// Writes the effect `"{order} {author}"`.
    pub async fn write(&self, tx: &mut S::Tx, order: &str, author: &str) -> Result<(), BoxError> {
        // Each call has a new id, so that the store cannot hide a repeated effect.
        static CALLS: AtomicU64 = AtomicU64::new(0);
        let id = format!("{} {}", std::process::id(), CALLS.fetch_add(1, Relaxed));
        let effect = NewMessage::new(id, format!("{order} {author}"))?.ordering_key(key_of(order.parse()?));
        self.effects.enqueue(tx, effect).await?;
        // Lets other workers overtake this transaction.
        tokio::time::sleep(Duration::from_millis(2)).await;
        Ok(())
    }
}

pub fn key_of(order: u32) -> String {
    (order % KEYS).to_string()
}

pub fn effects_of<S: Transactions>(inbox: &Inbox<S>) -> Inbox<S> {
    inbox.for_group(format!("{}-effects", inbox.group())).unwrap()
}

/// Fails 40% of the calls. The result depends only on the arguments, so all processes agree.
pub fn gamble(stage: &str, message: &Message) -> Result<(), BoxError> {
    let mut hasher = DefaultHasher::new();
    (SEED, stage, &message.payload, message.attempt).hash(&mut hasher);
    match hasher.finish() % 10 {
        0 => Err(Error::poison(format!("the {stage} fails permanently")).into()),
        1..4 => Err(format!("the {stage} fails").into()),
        _ => Ok(()),
    }
}

#[allow(clippy::unused_async, reason = "a step")]
async fn step<S>(order: String, _: &Shop<S>, message: &Message) -> Result<String, BoxError> {
    gamble("step", message).map(|()| order)
}

async fn bill<S>(tx: &mut S::Tx, order: String, shop: &Shop<S>, message: &Message) -> Result<(), BoxError>
where
    S: Transactions + EnqueueIn<<S as inbox::InboxStore>::Tx>,
{
    // The effect comes first, so that a failure has something to roll back.
    shop.write(tx, &order, "handler").await?;
    gamble("handler", message)
}

/// Calls `extend` after adding each route.
pub fn routes<S>(
    inbox: &Inbox<S>,
    extend: impl Fn(Routes<S::Tx, Shop<S>>) -> Routes<S::Tx, Shop<S>>,
) -> Routes<S::Tx, Shop<S>>
where
    S: Transactions + EnqueueIn<<S as inbox::InboxStore>::Tx>,
{
    let [plain, stepped] = SUBJECTS.map(|subject| Route::subject(subject).attempts(ATTEMPTS));
    let effects = effects_of(inbox);
    let routes = extend(Routes::new(Shop { effects }).on(plain, bill::<S>));
    extend(routes.on_prepared(stepped, step::<S>, bill::<S>))
        .in_order_of(|order: String| key_of(order.parse().unwrap()))
}

pub fn configure<B: Broker, S: Transactions>(consumer: Consumer<B, S>) -> Consumer<B, S> {
    let delay = Duration::from_millis(20);
    consumer
        .batch(5)
        .concurrency(3)
        .backoff(delay, delay)
        .poll_interval(delay)
}
