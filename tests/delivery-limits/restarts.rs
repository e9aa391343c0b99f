//! A service that keeps restarting during a backlog, which the tests of each broker with a delivery limit include.

#![allow(dead_code, reason = "each broker needs only some cases")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use inbox_consumer::{Broker, Consumer, IdSource, Status};
use inbox_core::{Inbox, MemoryInbox, MemoryTx, Message, Result};
use inbox_test_support::Wait;
use tokio::sync::oneshot;

const WAIT: Wait = Wait::seconds(120).every_millis(20);

type Store = MemoryInbox<Vec<u32>>;

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Ending {
    /// The consumer finishes its running handler, and shuts down.
    Clean,
    /// The consumer is dropped during a handler, so it sends nothing more to the broker.
    Crash,
}

pub(crate) struct Restarts {
    /// The broker has this many messages, whose payloads are their numbers.
    pub(crate) messages: u32,
    pub(crate) count: u32,
    pub(crate) ending: Ending,
    /// Whether all messages share an ordering key.
    pub(crate) is_ordered: bool,
}

impl Restarts {
    /// Ends each consumer during its first handler, and then checks that a last consumer completes every effect once.
    pub(crate) async fn assert_nothing_is_lost<B: Broker>(&self, connect: impl AsyncFn(IdSource) -> B) {
        let inbox = Inbox::new(Store::with_state(Vec::new()), "billing").unwrap();
        let effects = || inbox.store().state(Clone::clone);
        let has_received = Arc::new(AtomicBool::new(false));
        let receives = Arc::clone(&has_received);
        let ids = IdSource::from_text_fn(move |message| {
            receives.store(true, Ordering::Relaxed);
            String::from_utf8(message.payload.clone())
        });
        let new_consumer = async || {
            let consumer = Consumer::new(connect(ids.clone()).await, inbox.clone());
            if self.is_ordered {
                consumer.in_order_of(|_| "account".into())
            } else {
                consumer
            }
        };
        for _ in 0..self.count {
            has_received.store(false, Ordering::Relaxed);
            let ((stop, stopped), has_started) = (oneshot::channel::<()>(), AtomicBool::new(false));
            let consumer = new_consumer().await.until(async { stopped.await.unwrap_or_default() });
            let status = consumer.status();
            let mut run = Box::pin(consumer.run(async |tx, message| {
                has_started.store(true, Ordering::Relaxed);
                WAIT.until("the shutdown", || status.get() == Status::Stopping).await;
                write(tx, message).await
            }));
            let is_busy = WAIT.eventually("a handler and a delivery", async || {
                let pending = inbox.count_pending().await.unwrap();
                let has_all = effects().len() as u64 + pending.waiting + pending.running == u64::from(self.messages);
                has_started.load(Ordering::Relaxed) && (has_received.load(Ordering::Relaxed) || has_all)
            });
            tokio::select! {
                ended = &mut run => panic!("{ended:?}"),
                () = is_busy => {}
            }
            if self.ending == Ending::Clean {
                drop(stop);
                run.await.unwrap();
            }
        }

        let (store, messages) = (inbox.store().clone(), self.messages as usize);
        let is_done = WAIT.until("all effects", move || store.state(Vec::len) >= messages);
        new_consumer().await.until(is_done).run(write).await.unwrap();
        let mut effects = effects();
        if !self.is_ordered {
            effects.sort_unstable();
        }
        assert_eq!(effects, (0..self.messages).collect::<Vec<_>>());
    }
}

async fn write(tx: &mut MemoryTx<Vec<u32>>, message: &Message) -> Result<()> {
    let number = String::from_utf8_lossy(&message.payload).parse().unwrap();
    tx.apply(move |numbers| numbers.push(number));
    Ok(())
}
