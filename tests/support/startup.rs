//! Starts everything that rejects an unsafe server. The test programs of the stores include this file.

use inbox_consumer::{Consumer, MemoryBroker, Outbox};
use inbox_core::{ErrorKind, Inbox, Result, Risk, Transactions, Upkeep};

/// Returns the results of `setup`, of a consumer with one message, and of a relay, and whether the message was acked.
async fn start<S: Transactions + Upkeep>(store: S) -> ([Result<()>; 3], bool) {
    let inbox = Inbox::new(store, inbox_test_servers::unique_name()).unwrap();
    let setup = inbox.setup().await;

    let broker = MemoryBroker::new();
    broker.publish("orders", "a", "");
    let drained = broker.clone();
    let consumer = Consumer::new(broker.clone(), inbox.clone()).until(async move { drained.drained().await });
    let counts = Box::pin(consumer.run(async |_, _| Result::<()>::Ok(()))).await;

    let relay = Outbox::new(&inbox).unwrap().relay(MemoryBroker::new());
    let status = relay.status();
    let is_ready = inbox_test_support::eventually("the relay", async || status.get().is_ready());
    let relayed = tokio::select! {
        ended = Box::pin(relay.run()) => ended.map(drop),
        () = is_ready => Ok(()),
    };
    ([setup, counts.map(drop), relayed], broker.unacknowledged() == 0)
}

pub(crate) async fn assert_starts<S: Transactions + Upkeep>(store: S) {
    let (results, is_acked) = start(store).await;
    assert!(results.iter().all(Result::is_ok) && is_acked, "{results:?}");
}

/// Expects errors that name the `setting` and the option for its `risk`. Returns their text.
pub(crate) async fn assert_rejected<S: Transactions + Upkeep>(store: S, setting: &str, risk: Risk) -> String {
    let (results, is_acked) = start(store).await;
    assert!(!is_acked, "{setting}");
    let option = format!(".accept_risk(Risk::{risk:?})");
    let [text, ..] = results.map(|result| {
        let Err(error) = result else {
            panic!("{setting} is accepted")
        };
        let text = error.to_string();
        assert_eq!(error.kind(), ErrorKind::UnsafeServer, "{text}");
        assert!(text.contains(setting) && text.contains(&option), "{text}");
        text
    });
    text
}
