//! Compares deliveries with the fingerprints that `write_fingerprints.rs` has stored. The tests of each store run this on
//! their fixture.

use std::time::Duration;

use inbox_core::{BoxError, Fingerprint, Inbox, Message, MessageId, Pending, PendingState, Transactions, Upkeep};

use crate::fingerprints::{DELIVERED, GROUP, consumer_of};

pub(crate) async fn open_whole_and_identify_copies<S: Transactions + Pending + Upkeep>(store: S) {
    let inbox = Inbox::new(store, GROUP).unwrap();
    let record = inbox.find(MessageId::new("order-1").unwrap()).await.unwrap();
    assert_eq!(record.unwrap().fingerprint, Some(Fingerprint::of("first")));
    assert_eq!(dead_payloads(&inbox).await, ["second"]);

    let deliveries = [&DELIVERED[..], &[("order-1", "third")]].concat();
    let handler = async |_: &mut S::Tx, _: &Message| Ok::<_, BoxError>(());
    let run = Box::pin(consumer_of(&inbox, &deliveries).run(handler));
    let patience = Duration::from_secs(300);
    let counts = tokio::time::timeout(patience, run).await.unwrap().unwrap();

    assert_eq!(counts.processed, 0);
    // With another fingerprint, or another id for a second message, a copy would have become a dead letter too.
    assert_eq!(dead_payloads(&inbox).await, ["second", "third"]);
}

async fn dead_payloads<S: Pending>(inbox: &Inbox<S>) -> Vec<String> {
    let mut payloads = Vec::new();
    for listed in inbox.list_pending(None, None, 10).await.unwrap() {
        let pending = inbox.find_pending(listed.message.id).await.unwrap().unwrap();
        assert_eq!(pending.state, PendingState::Dead);
        payloads.push(String::from_utf8_lossy(&pending.message.payload).into_owned());
    }
    payloads.sort();
    payloads
}
