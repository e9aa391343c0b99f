//! Tests of stored answers.

use std::time::Duration;

use inbox_core::{
    Answer, BoxError, ErrorKind, Inbox, Lease, MemoryInbox, Message, Outcome, PendingMessage, PendingState,
    Transactions,
};
use inbox_test_support::OneMessage;

use crate::store::id;

type Orders = Vec<&'static str>;

fn inbox() -> Inbox<MemoryInbox<Orders>> {
    Inbox::new(MemoryInbox::with_state(Vec::new()), "orders").unwrap()
}

async fn order(inbox: &Inbox<MemoryInbox<Orders>>, answer: &'static str) -> inbox_core::Result<Answer> {
    let accept = inbox.process_with_answer(id("m"), async |tx| {
        tx.apply(move |orders| orders.push(answer));
        Ok::<_, BoxError>(answer)
    });
    accept.await
}

#[tokio::test]
async fn duplicates_get_the_first_answer() {
    let inbox = inbox();
    assert_eq!(order(&inbox, "first").await.unwrap(), Answer::New(b"first".into()));
    assert_eq!(
        order(&inbox, "second").await.unwrap(),
        Answer::Repeated(b"first".into())
    );
    assert_eq!(inbox.store().state(Vec::clone), ["first"]);
}

#[tokio::test]
async fn message_without_an_answer_is_told_apart() {
    let inbox = inbox();
    let _ = inbox.process(id("m"), async |_| Ok::<_, BoxError>(())).await.unwrap();
    assert!(matches!(order(&inbox, "late").await.unwrap(), Answer::Missing(processed) if processed.at.is_some()));
}

#[tokio::test]
async fn pending_message_has_no_answer_yet() {
    let inbox = inbox();
    let mut tx = inbox.store().begin().await.unwrap();
    assert!(inbox.try_claim(&mut tx, id("m")).await.unwrap().is_new());
    let message = PendingMessage::new(inbox.group().clone(), Message::new(id("m"), ""), PendingState::Waiting);
    assert!(inbox.store().park(&mut tx, &message, Duration::ZERO).await.unwrap());
    inbox.store().commit(tx).await.unwrap();
    assert!(matches!(order(&inbox, "early").await.unwrap(), Answer::InFlight(_)));
    assert!(inbox.discard(id("m")).await.unwrap());
    assert!(matches!(order(&inbox, "late").await.unwrap(), Answer::Missing(_)));
}

#[tokio::test]
async fn answer_above_the_limit_undoes_everything() {
    let inbox = inbox();
    let too_large = Inbox::<MemoryInbox<Orders>>::MAX_ANSWER_BYTES + 1;
    let accept = inbox.process_with_answer(id("m"), async |tx| {
        tx.apply(|orders| orders.push("too large"));
        Ok::<_, BoxError>(vec![0; too_large])
    });
    let error = accept.await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert!(error.to_string().contains("1048577 bytes"), "{error}");
    assert_eq!(order(&inbox, "short").await.unwrap(), Answer::New(b"short".into()));
    assert_eq!(inbox.store().state(Vec::clone), ["short"]);
}

#[tokio::test]
async fn work_under_a_lease_can_store_an_answer() {
    let inbox = inbox();
    let pay = async |payload: &str| {
        let work = async |_: Lease| Ok::<_, BoxError>("receipt");
        let store = async |tx: &mut _, receipt: &&str| inbox.write_answer(tx, id("m"), receipt.as_bytes()).await;
        inbox
            .process_leased(id("m").with_payload(payload), Duration::from_secs(10), work, store)
            .await
    };
    assert_eq!(pay("1 EUR").await.unwrap(), Outcome::Processed(()));
    assert!(matches!(pay("1 EUR").await.unwrap(), Outcome::Duplicate(_)));
    assert_eq!(inbox.find_answer(id("m")).await.unwrap().unwrap(), b"receipt");
    assert_eq!(pay("2 EUR").await.unwrap_err().kind(), ErrorKind::PayloadMismatch);
}
