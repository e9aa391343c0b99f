//! A server that accepts transactions, but does not roll them back.

use std::sync::Mutex;

use inbox_consumer::{Consumer, MemoryBroker};
use inbox_core::{ErrorKind, Inbox, Upkeep};
use inbox_mongodb::MongoInbox;
use inbox_test_servers::{Gateway, Reaction, Traffic};

use crate::place::{HOUR, Place, SINGLE, TIMEOUT, assert_says, write_effect};

/// The offset of a request's command, after the header, the flags and the kind of its section.
const COMMAND: usize = 21;
/// The offset of the command's name, after its length and the type of its first field.
const NAME: usize = COMMAND + 5;

/// Starts a proxy that turns each abort into a commit, and returns its port.
fn proxy_that_commits(server: u16) -> u16 {
    let gateway = Gateway::before("127.0.0.1", server);
    gateway.speak(|| {
        let unsent = Mutex::new(Vec::new());
        move |traffic: Traffic<'_>| match traffic {
            Traffic::Request(data) => Reaction::Replace(rewrite(&mut unsent.lock().unwrap(), data)),
            _ => Reaction::Forward,
        }
    });
    gateway.port()
}

/// Returns the requests that `data` completes, and keeps the rest in `unsent`.
fn rewrite(unsent: &mut Vec<u8>, data: &[u8]) -> Vec<u8> {
    let length = |bytes: &[u8]| u32::from_le_bytes(*bytes.first_chunk().unwrap());
    unsent.extend(data);
    let mut complete = Vec::new();
    while unsent.len() > NAME && unsent.len() >= length(unsent) as usize {
        let mut request: Vec<u8> = unsent.drain(..length(unsent) as usize).collect();
        if request[NAME..].starts_with(b"abortTransaction") {
            request.splice(NAME..NAME + "abort".len(), *b"commit");
            for start in [0, COMMAND] {
                let longer = length(&request[start..]) + 1;
                request[start..start + 4].copy_from_slice(&longer.to_le_bytes());
            }
        }
        complete.extend(request);
    }
    complete
}

#[tokio::test]
async fn setup_check_and_consumers_refuse_a_server_that_does_not_roll_back() {
    let place = Place::new().await;
    place.inbox().await;
    let (port, database) = (proxy_that_commits(SINGLE.port()), place.database.name());
    let url = format!("mongodb://127.0.0.1:{port}/{database}?directConnection=true");
    let inbox = Inbox::new(MongoInbox::connect(&url).await.unwrap(), "billing").unwrap();

    let health = inbox.store().check().await.unwrap();
    assert!(!health.is_healthy(), "{health}");
    assert_says(health, &["does not roll back"]);

    let broker = MemoryBroker::with_ack_deadline(HOUR);
    broker.publish("orders", "a", "");
    let consumer = Consumer::new(broker.clone(), inbox.clone()).run(async |tx, _| write_effect(tx, "a").await);
    let stopped = tokio::time::timeout(TIMEOUT, Box::pin(consumer)).await.unwrap();
    for error in [stopped.unwrap_err(), inbox.setup().await.unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Schema);
        assert_says(error, &["does not roll back"]);
    }
    assert_eq!((broker.unacknowledged(), place.counts().await.1), (1, 0));
}
