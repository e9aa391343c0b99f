//! A `send` or `enqueue` in the caller's own session is cancelled or fails, and the caller commits anyway.

use std::sync::atomic::{AtomicU32, Ordering};

use inbox_consumer::{Consumer, MemoryBroker, Outbox};
use inbox_core::{BoxError, Enqueued, Inbox, NewMessage, Result};
use inbox_mongodb::MongoInbox;
use inbox_mongodb::mongodb::bson::{Document, doc};
use inbox_mongodb::mongodb::{self, ClientSession};
use inbox_test_servers::MongoDb;
use inbox_test_support::{Logs, cancel_at};

use crate::consumer::{PAUSE, is_done};
use crate::place::{HOUR, Place, WAIT, fail, id, open_transactions, run_during};

#[derive(Debug, Clone, Copy)]
enum Call {
    Send,
    Enqueue,
}

#[derive(Debug, Clone, Copy)]
enum Commit {
    ByHand,
    InDriversLoop,
}

/// When the transaction writes its order, compared to its message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Order {
    Before,
    After,
    Never,
}

struct Shop {
    place: Place,
    inbox: Inbox<MongoInbox>,
    outbox: Outbox<MongoInbox>,
}

impl Shop {
    async fn at(place: Place) -> Self {
        let inbox = place.inbox().await;
        let outbox = Outbox::new(&inbox).unwrap();
        Self { place, inbox, outbox }
    }

    async fn session(&self) -> ClientSession {
        self.place.database.client().start_session().await.unwrap()
    }

    async fn call(&self, call: Call, session: &mut ClientSession, name: &str) -> Result<Enqueued> {
        let message = NewMessage::new(name, "")?.subject("orders");
        match call {
            Call::Send => Box::pin(self.outbox.send(session, message)).await,
            Call::Enqueue => Box::pin(self.inbox.enqueue(session, message)).await,
        }
    }

    async fn order(&self, session: &mut ClientSession, name: &str) -> mongodb::error::Result<()> {
        let orders = self.place.collection("effects");
        orders
            .insert_one(doc! { "name": name })
            .session(session)
            .await
            .map(drop)
    }

    /// Counts the orders, the records and the pending messages with a name.
    async fn stored(&self, name: &str) -> [u64; 3] {
        let count = async |collection, filter: Document| {
            let collection = self.place.collection(collection);
            collection.count_documents(filter).await.unwrap()
        };
        let by_id = doc! { "_id.id": inbox_mongodb::stored_id(id(name)) };
        [
            count("effects", doc! { "name": name }).await,
            count("inbox_events", by_id.clone()).await,
            count("inbox_pending", by_id).await,
        ]
    }
}

async fn transact(
    commit: Commit,
    session: &mut ClientSession,
    mut work: impl AsyncFnMut(&mut ClientSession) -> mongodb::error::Result<()>,
) -> mongodb::error::Result<()> {
    match commit {
        Commit::InDriversLoop => Box::pin(session.start_transaction().and_run2(work)).await,
        Commit::ByHand => {
            session.start_transaction().await?;
            Box::pin(work(session)).await?;
            session.commit_transaction().await
        }
    }
}

/// Cancels one call at each of its awaits, and commits.
async fn cancel_everywhere(shop: &Shop, call: Call, commit: Commit, order: Order) {
    // The pool would give an id to the next case while the server still works on the last one.
    let mut used = Vec::new();
    for nth in 1.. {
        let name = format!("{call:?} {commit:?} {order:?} {nth}");
        let (mut session, mut has_finished) = (shop.session().await, false);
        let session_id = session.id().clone();
        let (warnings, _collecting) = Logs::warnings();
        let committed = transact(commit, &mut session, async |session| {
            if order == Order::Before {
                shop.order(session, &name).await?;
            }
            let answer = cancel_at(nth - 1, shop.call(call, session, &name)).await;
            has_finished = answer.transpose().unwrap().is_some();
            if order == Order::After {
                shop.order(session, &name).await?;
            }
            Ok(())
        });
        let (committed, stored) = (committed.await, shop.stored(&name).await);
        if has_finished {
            assert!(nth > 3, "{name}");
            committed.unwrap();
            assert_eq!(stored, [u64::from(order != Order::Never), 1, 1], "{name}");
            assert_eq!(warnings.count(""), 0, "{name}");
            return;
        }
        assert_eq!(stored, [0; 3], "{name}");
        // The driver does not ask the server to commit a transaction in which no operation has ended.
        let codes = ["code=mongodb_enqueue_aborted", "code=enqueue_canceled"];
        let has_warned = order == Order::Never && codes.iter().any(|code| warnings.count(code) > 0);
        assert!(committed.is_err() || has_warned, "{name}");
        assert_eq!(*session.id(), session_id, "{name}");
        used.push(session);
    }
}

#[tokio::test]
async fn commit_fails_wherever_a_send_or_enqueue_was_cancelled() {
    let shop = Shop::at(Place::new().await).await;
    for commit in [Commit::InDriversLoop, Commit::ByHand] {
        for call in [Call::Send, Call::Enqueue] {
            for order in [Order::Before, Order::After, Order::Never] {
                Box::pin(cancel_everywhere(&shop, call, commit, order)).await;
            }
        }
    }
    let shop = Shop::at(Place::in_cluster().await).await;
    Box::pin(cancel_everywhere(
        &shop,
        Call::Send,
        Commit::InDriversLoop,
        Order::Before,
    ))
    .await;
}

#[tokio::test]
async fn ignored_error_of_a_send_fails_the_commit_and_leaves_a_working_session() {
    let server = MongoDb::start();
    let shop = Shop::at(Place::at(server.url("shop")).await).await;
    let mut session = shop.session().await;
    // The server's fail point leaves the transaction open, like a command that is lost on its way.
    for command in ["aggregate", "update", "insert"] {
        for how in [doc! { "closeConnection": true }, doc! { "errorCode": 8 }] {
            for commit in [Commit::InDriversLoop, Commit::ByHand] {
                let (name, mut runs) = (format!("{command} {how} {commit:?}"), 0);
                let committed = transact(commit, &mut session, async |session| {
                    shop.order(session, &name).await?;
                    runs += 1;
                    if runs == 1 {
                        fail(&shop.place, command, 1, how.clone()).await;
                    }
                    let sent = shop.call(Call::Send, session, &name).await;
                    assert_eq!(sent.is_ok(), runs > 1, "{name}: {sent:?}");
                    Ok(())
                });
                let expected = match commit {
                    Commit::InDriversLoop => (true, [1; 3]),
                    Commit::ByHand => (false, [0; 3]),
                };
                assert_eq!((committed.await.is_ok(), shop.stored(&name).await), expected, "{name}");
            }
        }
    }

    // The abort is lost too.
    let committed = transact(Commit::InDriversLoop, &mut session, async |session| {
        shop.order(session, "lost").await?;
        let lose = doc! { "failCommands": ["insert", "abortTransaction"], "errorCode": 8 };
        let lose = doc! { "configureFailPoint": "failCommand", "mode": "alwaysOn", "data": lose };
        shop.place.admin(lose).await?;
        shop.call(Call::Send, session, "lost").await.unwrap_err();
        Ok(())
    });
    committed.await.unwrap_err();
    WAIT.eventually("the abort", async || open_transactions(&shop.place).await == 0)
        .await;
    assert_eq!(shop.stored("lost").await, [0; 3]);
}

#[tokio::test]
async fn handler_that_sends_in_the_session_runs_again_after_a_step_down_or_a_cancellation() {
    let server = MongoDb::start();
    let shop = Shop::at(Place::at(server.url("shop")).await).await;
    let (broker, runs) = (MemoryBroker::with_ack_deadline(HOUR), AtomicU32::new(0));
    broker.publish("orders", "order", "");
    let consumer = Consumer::new(broker.clone(), shop.inbox.clone()).backoff(PAUSE, PAUSE);
    let consumer = consumer.run(async |tx, _| {
        let session = tx.session().await?;
        shop.order(session, "a").await?;
        match runs.fetch_add(1, Ordering::SeqCst) {
            0 => {
                let step_down = doc! { "replSetStepDown": 1, "secondaryCatchUpPeriodSecs": 0, "force": true };
                shop.place.admin(step_down).await.unwrap();
                shop.call(Call::Send, session, "a").await?;
                unreachable!("the transaction has survived the step-down");
            }
            1 => assert!(cancel_at(1, shop.call(Call::Send, session, "a")).await.is_none()),
            _ => drop(shop.call(Call::Send, session, "a").await?),
        }
        Ok::<_, BoxError>(())
    });
    let has_ended = async || broker.unacknowledged() == 0 && is_done(&broker, 0, &shop.inbox).await;
    run_during(consumer, WAIT.eventually("it is done", has_ended)).await;
    assert_eq!(shop.inbox.count_pending().await.unwrap().dead, 0);
    assert_eq!(shop.stored("a").await, [1; 3]);
}
