//! Records of the released layer, which still runs on other servers during a deployment.

use inbox_core::{Inbox, Transactions};
use inbox_sqlite::SqliteInbox;

use crate::Reply;
use crate::released::requests::send_all;

const RELEASED: &str = include_str!("../fixtures/0a1ab31.sql");

pub(crate) async fn open(dump: &'static str) -> Inbox<SqliteInbox> {
    let store = SqliteInbox::builder().on_connect(|connection| connection.execute_batch(dump));
    let inbox = Inbox::new(store.open(":memory:").await.unwrap(), "api").unwrap();
    inbox.setup().await.unwrap();
    inbox
}

/// Returns the id, fingerprint and answer of each record.
pub(crate) async fn records(inbox: &Inbox<SqliteInbox>) -> Vec<(String, String, String)> {
    let tx = inbox.store().begin().await.unwrap();
    let select = "SELECT hex(event_id), hex(fingerprint), CAST(answer AS TEXT) FROM inbox_events ORDER BY 1";
    let mut select = tx.prepare(select).unwrap();
    select
        .query_map([], |row| row.try_into())
        .unwrap()
        .map(Result::unwrap)
        .collect()
}

#[tokio::test]
async fn records_of_the_released_layer_still_match() {
    let inbox = open(RELEASED).await;
    for (response, body) in send_all(&inbox, "1")
        .await
        .into_iter()
        .zip(["order", "order", "order", "file", "event"])
    {
        let reply = Reply::of(response).await;
        assert!(reply.is_replayed() && reply.body == body, "{reply:?}");
    }
    let changed = send_all(&inbox, "2").await;
    let statuses: Vec<u16> = changed.iter().map(|response| response.status().as_u16()).collect();
    assert_eq!(statuses, [422, 422, 422, 422, 200]);
}

#[tokio::test]
async fn new_records_differ_only_in_what_the_released_layer_ignores() {
    let inbox = open("").await;
    send_all(&inbox, "1").await;
    let released = records(&open(RELEASED).await).await;
    let mut contents = Vec::new();
    for ((id, fingerprint, answer), old) in records(&inbox).await.into_iter().zip(released) {
        assert_eq!(id, old.0);
        // It compares no fingerprint for events, and reads only the status from the first line.
        assert!(old.1.is_empty() || fingerprint == old.1);
        let (status, rest) = answer.split_once("; request=").unwrap();
        assert_eq!(format!("{status}{}", &rest[32..]), old.2);
        contents.push(rest[..8].to_owned());
    }
    assert_eq!(
        contents,
        ["adb4d0ef", "6b01dfda", "a9b45c4b", "a6d06a47", "c74c3305"],
        "a canonical form has changed, so stored requests no longer match"
    );
}
