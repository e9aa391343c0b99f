//! Handlers whose error type hides the error inside.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use inbox_core::{Error, ErrorKind, Message, MessageId, Outcome};

use crate::store::{DriverError, Setup, Tx};

#[derive(Debug, thiserror::Error)]
enum AppError {
    #[error(transparent)]
    Inbox(#[from] Error),
    #[error(transparent)]
    Driver(#[from] DriverError),
}

#[tokio::test(start_paused = true)]
async fn poison_and_conflicts_are_found_behind_a_transparent_wrapper() {
    let setup = Setup::new();
    setup.publish(["poison", "conflict"]);
    let conflicts = AtomicU32::new(0);
    let counts = setup
        .consumer()
        .run(async |_: &mut Tx, message: &Message| match &*message.payload {
            b"poison" => Err(AppError::from(Error::poison("no amount"))),
            _ if conflicts.fetch_add(1, Ordering::Relaxed) == 0 => Err(Error::new(ErrorKind::Conflict, "test").into()),
            _ => Ok(()),
        });
    let counts = counts.await.unwrap();
    assert_eq!((counts.processed, counts.failed, counts.dead), (1, 1, 1));
}

#[tokio::test(start_paused = true)]
async fn lost_connection_behind_a_transparent_wrapper_costs_no_attempt() {
    let setup = Setup::new();
    let runs = AtomicU32::new(0);
    let every_other_run_fails = || {
        if runs.fetch_add(1, Ordering::Relaxed) % 2 == 1 {
            return Ok(());
        }
        // So briefly that only the rollback sees it.
        let store = setup.store().clone();
        store.set_down(true);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_micros(1)).await;
            store.set_down(false);
        });
        Err(AppError::from(DriverError(ErrorKind::Unavailable)))
    };
    let id = MessageId::new("direct").unwrap();
    let outcome = setup.inbox.process(id, async |_| every_other_run_fails()).await;
    assert_eq!(outcome.unwrap(), Outcome::Processed(()));

    setup.publish(["one"]);
    let counts = setup
        .consumer()
        .run(async |_, _| every_other_run_fails())
        .await
        .unwrap();
    assert_eq!((counts.processed, counts.failed), (1, 0));
}
