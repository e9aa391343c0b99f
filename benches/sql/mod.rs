//! The measurements that are the same for PostgreSQL and MySQL. Both benchmarks include this file, and define the types
//! and the handwritten statements that it imports.

use inbox::uuid::Uuid;
use inbox::{Inbox, MessageId};
use inbox_benches::measure::{Ids, compare, is_wanted, timed};
use sqlx::{AssertSqlSafe, raw_sql};
use tokio::runtime::Runtime;

use crate::{CLAIM, Pool, Store, Tx, claim_batch, write};

/// Compares the store with handwritten code, which claims messages in the table `by_hand`.
pub(crate) fn compare_with_handwritten(runtime: &Runtime, pool: &Pool) {
    let ours = runtime.block_on(inbox(pool, "ours"));
    runtime.block_on(inbox(pool, "by_hand"));
    if is_wanted("claim") {
        claim(runtime, pool, &ours);
    }
    if is_wanted("process") {
        process(runtime, pool, &ours);
    }
    if is_wanted("batch") {
        batch(runtime, pool, &ours);
    }
}

pub(crate) async fn inbox(pool: &Pool, table: &str) -> Inbox<Store> {
    let store = Store::builder(pool.clone()).table(table).build().unwrap();
    let inbox = Inbox::new(store, "billing").unwrap();
    inbox.setup().await.unwrap();
    inbox
}

pub(crate) async fn run(pool: &Pool, sql: &str) {
    raw_sql(AssertSqlSafe(sql)).execute(pool).await.unwrap();
}

/// Measures one claim in an open transaction.
fn claim(runtime: &Runtime, pool: &Pool, inbox: &Inbox<Store>) {
    let (mut our_ids, mut their_ids) = (Ids::default(), Ids::default());
    let ours = |times| {
        let mut tx = runtime.block_on(pool.begin()).unwrap();
        let time = timed(times, || {
            let claim = runtime.block_on(inbox.try_claim(&mut tx, our_ids.next()));
            assert!(claim.unwrap().is_new());
        });
        runtime.block_on(tx.commit()).unwrap();
        time
    };
    let by_hand = |times| {
        let mut tx = runtime.block_on(pool.begin()).unwrap();
        let time = timed(times, || {
            let claim = sqlx::query(CLAIM).bind(their_ids.next().as_uuid());
            assert_eq!(runtime.block_on(claim.execute(&mut *tx)).unwrap().rows_affected(), 1);
        });
        runtime.block_on(tx.commit()).unwrap();
        time
    };
    compare("one claim", 60, 200, ours, by_hand);
}

/// Measures a transaction with one message and its effect.
fn process(runtime: &Runtime, pool: &Pool, inbox: &Inbox<Store>) {
    let (mut our_ids, mut their_ids) = (Ids::starting_at(1 << 32), Ids::starting_at(1 << 32));
    let ours = |times| {
        timed(times, || {
            let id = our_ids.next();
            let outcome = inbox.process(id, async |tx| write(tx, &[id.as_uuid()]).await);
            assert!(runtime.block_on(outcome).unwrap().may_acknowledge());
        })
    };
    let by_hand = |times| {
        timed(times, || {
            let id = their_ids.next().as_uuid();
            runtime.block_on(async {
                let mut tx = pool.begin().await.unwrap();
                let claimed = sqlx::query(CLAIM).bind(id).execute(&mut *tx).await.unwrap();
                assert_eq!(claimed.rows_affected(), 1);
                write(&mut tx, &[id]).await.unwrap();
                tx.commit().await.unwrap();
            });
        })
    };
    compare("process one message", 300, 50, ours, by_hand);
}

/// Measures a transaction with 100 messages and their effects.
fn batch(runtime: &Runtime, pool: &Pool, inbox: &Inbox<Store>) {
    let (mut our_ids, mut their_ids) = (Ids::starting_at(2 << 32), Ids::starting_at(2 << 32));
    let next = |ids: &mut Ids| -> Vec<MessageId> { (0..100).map(|_| ids.next()).collect() };
    let ours = |times| {
        timed(times, || {
            let batch = next(&mut our_ids);
            let handler = async |tx: &mut Tx, new: &[&MessageId]| {
                let ids: Vec<Uuid> = new.iter().map(|id| id.as_uuid()).collect();
                write(tx, &ids).await
            };
            let outcomes = runtime.block_on(inbox.process_batch(&batch, |id| *id, handler));
            assert!(outcomes.into_iter().all(|outcome| outcome.unwrap().may_acknowledge()));
        })
    };
    let by_hand = |times| {
        timed(times, || {
            let batch: Vec<Uuid> = next(&mut their_ids).iter().map(MessageId::as_uuid).collect();
            runtime.block_on(async {
                let mut tx = pool.begin().await.unwrap();
                let new = claim_batch(&mut tx, batch).await.unwrap();
                assert_eq!(new.len(), 100);
                write(&mut tx, &new).await.unwrap();
                tx.commit().await.unwrap();
            });
        })
    };
    let ratio = compare("process 100 messages", 60, 20, ours, by_hand);
    println!(
        "{:<52} {:.3}",
        "batch throughput relative to the work by hand",
        1.0 / ratio.median()
    );
}
