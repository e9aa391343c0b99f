//! Costs that must stay the same with ten times the data.

use std::time::Duration;

use futures_util::TryStreamExt;
use inbox_core::{
    Inbox, Message, Pending, PendingChange, PendingMessage, PendingState, Revision, ScanPage, Transactions, Upkeep,
};
use inbox_mongodb::MongoInbox;
use inbox_mongodb::mongodb::bson::{Document, doc};

use crate::place::{Place, id};

async fn park_dead(inbox: &Inbox<MongoInbox>, count: u64, error: &str) -> Vec<PendingMessage> {
    let dead_letter = |number: u64| {
        let message = Message::new(id(&number.to_string()), "");
        let mut pending = PendingMessage::new(inbox.group().clone(), message, PendingState::Dead);
        pending.error = error.into();
        pending
    };
    let dead: Vec<_> = (0..count).map(dead_letter).collect();
    let batch: Vec<_> = dead.iter().map(|pending| (pending, Duration::ZERO)).collect();
    let mut tx = inbox.store().begin().await.unwrap();
    inbox.store().enqueue_batch(&mut tx, &batch).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    dead
}

/// Returns the sum of some counters of the server's profiler during `work`.
async fn profile(place: &Place, counters: &[&str], work: impl Future<Output = ()>) -> i32 {
    place.database.run_command(doc! { "profile": 2 }).await.unwrap();
    work.await;
    place.database.run_command(doc! { "profile": 0 }).await.unwrap();
    let commands = place.collection("system.profile").find(doc! {}).await.unwrap();
    let commands: Vec<Document> = commands.try_collect().await.unwrap();
    let values = |counter| commands.iter().filter_map(move |command| command.get_i32(counter).ok());
    let sum = counters.iter().flat_map(values).sum();
    println!("{counters:?}: {sum}");
    sum
}

#[tokio::test]
async fn start_does_not_read_all_data() {
    for count in [50, 500] {
        let place = Place::new().await;
        park_dead(&place.inbox().await, count, "").await;
        let start = Box::pin(async {
            let inbox = place.inbox().await;
            inbox.store().ready().await.unwrap();
            assert!(!inbox.store().newest_record_age(inbox.group()).await.unwrap().is_zero());
        });
        assert!((1..25).contains(&profile(&place, &["keysExamined", "docsExamined"], start).await));
    }
}

#[tokio::test]
async fn operators_receive_only_the_long_errors_of_their_page() {
    let error = "e".repeat(200_000);
    for count in [3, 30] {
        let place = Place::new().await;
        let inbox = place.inbox().await;
        let dead = park_dead(&inbox, count, &error).await;
        let operate = Box::pin(async {
            let store = inbox.store();
            let page = store.scan_pending(inbox.group(), ScanPage::new(None, None, 1)).await;
            let first = page.unwrap().remove(0).pending;
            assert_eq!(first.error, error);
            let page = store.list_pending(inbox.group(), None, Some(&first), 1).await;
            assert_eq!(page.unwrap()[0].error, error);
            assert_eq!(inbox.count_pending().await.unwrap().dead, count);
            let all: Vec<_> = dead.iter().map(Revision::from).collect();
            let retried = store.change_batch(inbox.group(), PendingChange::Retry, &all).await;
            assert_eq!(retried.unwrap(), vec![true; all.len()]);
        });
        assert!((400_000..500_000).contains(&profile(&place, &["responseLength"], operate).await));
    }
}

#[tokio::test]
async fn error_that_is_too_long_for_a_document_keeps_both_ends() {
    let inbox = Place::new().await.inbox().await;
    park_dead(&inbox, 1, &format!("first{}last", "é".repeat(200_000))).await;
    let error = inbox.find_pending(id("0")).await.unwrap().unwrap().error;
    assert!(error.starts_with("first") && error.ends_with("last") && error.len() <= 4_096);
}
