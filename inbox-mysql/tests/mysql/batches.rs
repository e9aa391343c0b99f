//! Large batches take few statements, whatever they contain.

use inbox_core::{Claim, Delivery, Enqueued, Inbox, NewMessage, Pending, Transactions};
use inbox_mysql::{MySqlInbox, sqlx};

use crate::database::{Database, Server, id, ids, process};

const MESSAGES: usize = 3_000;

/// A batch of new and small messages takes about 50.
const FEW_STATEMENTS: u64 = 65;

fn message(number: usize) -> NewMessage {
    NewMessage::new(format!("m{number}"), "").unwrap()
}

/// Enqueues a batch, and returns the places of its new messages.
async fn enqueue_in_few_statements(
    database: &Database,
    inbox: &Inbox<MySqlInbox>,
    batch: Vec<NewMessage>,
) -> Vec<usize> {
    let before = database.statements().await;
    let mut tx = database.pool.begin().await.unwrap();
    let answers = inbox.enqueue_batch(&mut tx, batch).await.unwrap();
    tx.commit().await.unwrap();
    let statements = database.statements().await - before;
    assert!(statements <= FEW_STATEMENTS, "{statements} statements");
    (0..answers.len())
        .filter(|&place| answers[place] == Enqueued::New)
        .collect()
}

#[tokio::test]
async fn duplicates_are_enqueued_in_few_statements() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let all = || (0..MESSAGES).map(message);
    let odd: Vec<usize> = (1..MESSAGES).step_by(2).collect();
    let even = enqueue_in_few_statements(&database, &inbox, all().step_by(2).collect()).await;
    assert_eq!(even.len(), MESSAGES / 2);
    assert_eq!(enqueue_in_few_statements(&database, &inbox, all().collect()).await, odd);
    assert!(
        enqueue_in_few_statements(&database, &inbox, all().collect())
            .await
            .is_empty()
    );
    assert_eq!(inbox.count_pending().await.unwrap().waiting, MESSAGES as u64);
}

#[tokio::test]
async fn one_large_message_does_not_split_its_batch() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let mut batch: Vec<NewMessage> = (0..MESSAGES).map(message).collect();
    batch[700].message.payload = vec![7; 9_000_000];
    assert_eq!(
        enqueue_in_few_statements(&database, &inbox, batch).await.len(),
        MESSAGES
    );
    let size = "SELECT LENGTH(payload) FROM inbox_pending WHERE message_id = 'm700'";
    assert_eq!(database.number(size).await, 9_000_000);
    let misplaced = "SELECT COUNT(*) FROM (SELECT message_id, ROW_NUMBER() OVER (ORDER BY position) - 1 AS place \
                     FROM inbox_pending) m WHERE SUBSTRING(message_id, 2) + 0 <> place";
    assert_eq!(database.number(misplaced).await, 0);
}

#[tokio::test]
async fn duplicates_are_claimed_in_few_statements() {
    let database = Database::new(1).await;
    let inbox = database.inbox().await;
    let all = ids("m", MESSAGES);
    let even: Vec<Delivery> = all.iter().copied().step_by(2).collect();
    for (batch, new) in [(&even, MESSAGES / 2), (&all, MESSAGES / 2), (&all, 0)] {
        let before = database.statements().await;
        let mut tx = inbox.store().begin().await.unwrap();
        let claims = inbox.try_claim_batch(&mut tx, batch).await.unwrap();
        inbox.store().commit(tx).await.unwrap();
        assert_eq!(claims.iter().flatten().filter(|claim| claim.is_new()).count(), new);
        let statements = database.statements().await - before;
        assert!(statements <= FEW_STATEMENTS, "{statements} statements");
    }
}

/// At REPEATABLE READ, the snapshot lacks one record, and has one that is gone.
#[tokio::test]
async fn large_batch_does_not_trust_an_old_snapshot() {
    let database = Database::new(2).await;
    let inbox = database.inbox().await;
    let snapshot = async || {
        let mut tx = database.pool.begin().await.unwrap();
        let read = sqlx::raw_sql("SELECT COUNT(*) FROM inbox_events");
        read.execute(&mut *tx).await.unwrap();
        tx
    };
    let _ = process(&inbox, "m0").await.unwrap();
    let mut tx = snapshot().await;
    let _ = process(&inbox, "m1").await.unwrap();
    let claims = inbox.try_claim_batch(&mut tx, &ids("m", 200)).await.unwrap();
    let are_new: Vec<bool> = claims.iter().flatten().map(Claim::is_new).collect();
    assert_eq!(are_new, [&[false; 2][..], &[true; 198]].concat());
    tx.rollback().await.unwrap();

    let mut tx = snapshot().await;
    assert!(inbox.forget(id("m0")).await.unwrap());
    match inbox.try_claim_batch(&mut tx, &ids("m", 200)).await {
        Ok(claims) => assert!(claims[0].as_ref().unwrap().is_new()),
        Err(error) => assert!(error.is_retryable(), "{error}"),
    }
}

#[tokio::test]
async fn message_that_fills_a_packet_is_enqueued_as_it_is() {
    const LIMIT: usize = 1 << 20;
    let server = Server::start_with(&format!("max_allowed_packet = {LIMIT}"));
    let database = Database::on(&server.url(), 1).await;
    let inbox = database.inbox().await;
    let bytes = |size| (0..=u8::MAX).cycle().take(size).collect::<Vec<u8>>();
    let text = "it's ü \\ ?";
    let batch = [(LIMIT - 700, 0), (LIMIT / 2, 0), (0, LIMIT / 8), (3, 0)].map(|(payload, subject)| {
        let message = NewMessage::new(format!("{text}{payload}"), bytes(payload)).unwrap();
        message.subject("üü?".repeat(subject)).ordering_key(text)
    });
    let mut tx = database.pool.begin().await.unwrap();
    inbox.enqueue_batch(&mut tx, batch.clone()).await.unwrap();
    tx.commit().await.unwrap();
    for NewMessage { message, .. } in batch {
        let stored = inbox
            .store()
            .find_pending(&inbox.key(message.id))
            .await
            .unwrap()
            .unwrap();
        assert_eq!(stored.ordering_key.as_deref(), Some(text));
        assert_eq!(stored.message.original_id, message.original_id);
        assert!(stored.message.payload == message.payload && stored.message.subject == message.subject);
    }
}
