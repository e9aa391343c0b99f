//! Tests of handlers for whole batches.

use std::sync::Mutex;

use inbox_consumer::BatchHandler;
use inbox_core::{BoxError, FailedAt, Message};

use crate::store::{Setup, Tx, handle, write};

#[tokio::test(start_paused = true)]
async fn handler_gets_the_new_messages_and_names_those_that_failed() {
    let setup = Setup::new();
    setup.publish(["one", "two", "one", "bad 1", "bad 2"]);
    let sizes = Mutex::new(Vec::new());
    let counts = setup
        .consumer()
        .batch(10)
        .attempts(1)
        .run_batches(async |tx, messages| {
            sizes.lock().unwrap().push(messages.len());
            let bad: Vec<usize> = (0..messages.len())
                .filter(|at| messages[*at].payload.starts_with(b"bad"))
                .collect();
            for message in messages {
                write(tx, message);
            }
            if bad.is_empty() {
                Ok(())
            } else {
                Err(FailedAt::new(bad, "no amount"))
            }
        });
    let counts = counts.await.unwrap();
    assert_eq!((counts.processed, counts.duplicates, counts.dead), (2, 1, 2));
    assert_eq!(*sizes.lock().unwrap(), [4, 2]);
    assert_eq!(setup.store().effects(), ["one", "two"]);
    assert_eq!(setup.find("bad 2").await.unwrap().error, "no amount");
}

struct Each;

impl BatchHandler<Tx> for Each {
    type Error = BoxError;

    async fn handle_batch(&self, tx: &mut Tx, messages: &[&Message]) -> Result<(), BoxError> {
        for message in messages {
            assert_ne!(message.payload, b"panics");
            handle(tx, message).await?;
        }
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn batch_is_split_if_the_handler_does_not_name_the_cause() {
    for is_parallel in [false, true] {
        let setup = Setup::new();
        setup.publish(["0", "1", "bad", "2", "3", "panics", "4"]);
        let consumer = setup.consumer().batch(10).attempts(2).in_order_of(|_| "key".into());
        let consumer = consumer.dead_letters_release_keys();
        let task = tokio::spawn(async move {
            if is_parallel {
                consumer.run_batches_parallel(Each).await
            } else {
                consumer
                    .run_batches(async |tx, messages| Each.handle_batch(tx, messages).await)
                    .await
            }
        });
        let counts = task.await.unwrap().unwrap();
        assert_eq!((counts.failed, counts.dead), (4, 2));
        assert_eq!(setup.store().effects(), ["0", "1", "2", "3", "4"]);
    }
}
