//! The stored error names the function that panicked.

use inbox_consumer::{Consumer, IdSource, MemoryBroker};
use inbox_core::{BoxError, Message, MessageId, PendingState};

use crate::store::{Setup, Store, Tx, handle};

const POISON: &str = "the message can never be processed: ";

/// Delivers one message, and returns the error of its dead letter.
async fn stored_error(setup: &Setup, consumer: Consumer<MemoryBroker, Store>) -> String {
    setup.publish(["a"]);
    assert_eq!(consumer.run(handle).await.unwrap().dead, 1);
    only_error(setup).await
}

async fn only_error(setup: &Setup) -> String {
    let mut dead = setup.inbox.list_pending(PendingState::Dead, None, 2).await.unwrap();
    assert_eq!(dead.len(), 1);
    dead.remove(0).error
}

#[tokio::test(start_paused = true)]
async fn id_function_is_named() {
    let ids = IdSource::from_fn(|_| -> Result<MessageId, BoxError> { panic!("test panic") });
    let setup = Setup {
        broker: MemoryBroker::new().ids(ids),
        ..Setup::new()
    };
    let error = stored_error(&setup, setup.consumer()).await;
    // The second part marks the missing id, so that a retry checks for duplicates.
    let expected = format!("{POISON}the id function panicked: test panic; nothing links this message to a copy");
    assert!(error.starts_with(&expected), "{error}");
}

#[tokio::test(start_paused = true)]
async fn shard_function_is_named() {
    let setup = Setup::new();
    let inboxes = vec![setup.inbox.clone(), Setup::new().inbox];
    let consumer = setup.consumer().sharded(inboxes, |_| panic!("test panic"));
    let error = stored_error(&setup, consumer).await;
    assert_eq!(error, format!("{POISON}the shard function panicked: test panic"));
}

#[tokio::test(start_paused = true)]
async fn ordering_key_function_is_named() {
    let setup = Setup::new();
    let key = |_: &Message| -> String { panic!("test panic") };
    let error = stored_error(&setup, setup.consumer().in_order_of(key)).await;
    assert_eq!(error, format!("{POISON}the ordering key function panicked: test panic"));
}

/// Operators select dead letters by this text.
#[tokio::test(start_paused = true)]
async fn handler_keeps_its_released_text() {
    let setup = Setup::new();
    setup.publish(["a"]);
    let handler = async |_: &mut Tx, _: &Message| -> Result<(), BoxError> { panic!("test panic") };
    setup.consumer().attempts(1).run(handler).await.unwrap();
    assert_eq!(only_error(&setup).await, "the handler panicked: test panic");
}
