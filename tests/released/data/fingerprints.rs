//! What `write_fingerprints.rs` stores, and `check_fingerprints.rs` expects. This file also compiles with the commit
//! 6deadf7.

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{Inbox, Transactions};

pub(crate) const GROUP: &str = "fingerprints";

/// The ids and payloads that a consumer with the default options has received. The last one has become a dead letter.
pub(crate) const DELIVERED: [(&str, &str); 3] = [("order-1", "first"), ("null", "first"), ("null", "second")];

/// Returns a consumer that stops when it has acknowledged these ids and payloads.
pub(crate) fn consumer_of<S: Transactions>(inbox: &Inbox<S>, messages: &[(&str, &str)]) -> Consumer<MemoryBroker, S> {
    let broker = MemoryBroker::new();
    for &(id, payload) in messages {
        broker.publish("orders", id, payload);
    }
    Consumer::new(broker.clone(), inbox.clone()).until(async move { broker.drained().await })
}
