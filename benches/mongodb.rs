//! Compares the MongoDB store with handwritten code for the same driver, on a private replica set of one node. Both commit
//! with the write concern `majority`. Then compares a large backlog of pending messages with a small one.
//!
//! The targets are ratios of at most 1.1 for one message, 1.05 for a batch, and 1.5 for the backlog.
//!
//! ```sh
//! export PATH=$PATH:$(scripts/program mongodb)
//! cargo bench --features mongodb --bench mongodb
//! cargo bench --features mongodb --bench mongodb -- pending --large 20000
//! ```

#![allow(clippy::unwrap_used, reason = "a benchmark may panic")]

use clap::{Parser, ValueEnum};
use futures_util::TryStreamExt;
use inbox::mongodb::mongodb::bson::{DateTime, Document, doc};
use inbox::mongodb::mongodb::error::Result;
use inbox::mongodb::mongodb::options::WriteConcern;
use inbox::mongodb::mongodb::{ClientSession, Collection, Database, IndexModel};
use inbox::mongodb::{MongoInbox, MongoTx, stored_id};
use inbox::{Inbox, MessageId};
use inbox_benches::backlog;
use inbox_benches::measure::{Ids, compare, timed};
use inbox_test_servers::MongoDb;
use tokio::runtime::Runtime;

#[derive(Parser)]
struct Arguments {
    #[arg(default_values = ["process", "batch", "pending"])]
    cases: Vec<Case>,
    /// The size of the large backlog.
    #[arg(long, default_value_t = 100_000)]
    large: u32,
    /// How many turns each side has. Backlogs have a fifth of them.
    #[arg(long, default_value_t = 200)]
    rounds: u32,
    /// `cargo bench` passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Case {
    Process,
    Batch,
    Pending,
}

fn main() {
    let arguments = Arguments::parse();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let server = MongoDb::start();
    let (inbox, by_hand) = runtime.block_on(connect(&server));
    for case in arguments.cases {
        match case {
            Case::Process => process(&runtime, &inbox, &by_hand, arguments.rounds),
            Case::Batch => batch(&runtime, &inbox, &by_hand, arguments.rounds),
            Case::Pending => pending(&runtime, &inbox, arguments.large, arguments.rounds.div_ceil(5)),
        }
    }
}

async fn connect(server: &MongoDb) -> (Inbox<MongoInbox>, ByHand) {
    let store = MongoInbox::connect(&server.url("shop")).await.unwrap();
    let inbox = Inbox::new(store, "billing").unwrap();
    inbox.setup().await.unwrap();
    let database = inbox.store().database();
    database.create_collection("invoices").await.unwrap();
    let by_hand = ByHand::set_up(database).await.unwrap();
    (inbox, by_hand)
}

fn invoice(id: MessageId) -> Document {
    doc! { "event_id": stored_id(id), "amount_cents": 250 }
}

/// An inbox as one would write it for a single application.
struct ByHand {
    records: Collection<Document>,
    invoices: Collection<Document>,
}

impl ByHand {
    async fn set_up(database: &Database) -> Result<Self> {
        database.create_collection("hand_invoices").await?;
        let (records, invoices) = (database.collection("hand_events"), database.collection("hand_invoices"));
        // To find old records.
        let by_age = IndexModel::builder().keys(doc! { "_id.group": 1, "at": 1 }).build();
        records.create_index(by_age).await?;
        Ok(Self { records, invoices })
    }

    fn key(id: MessageId) -> Document {
        doc! { "id": stored_id(id), "group": "billing" }
    }

    fn record(id: MessageId) -> Document {
        doc! { "_id": Self::key(id), "at": DateTime::now() }
    }

    async fn begin(&self) -> Result<ClientSession> {
        let mut session = self.records.client().start_session().await?;
        let majority = WriteConcern::majority();
        session.start_transaction().write_concern(majority).await?;
        Ok(session)
    }

    /// Claims with an upsert, because the insert of a duplicate would end the transaction.
    async fn process(&self, id: MessageId) -> Result<()> {
        let mut session = self.begin().await?;
        let new = doc! { "$setOnInsert": { "at": DateTime::now() } };
        let claim = self.records.update_one(doc! { "_id": Self::key(id) }, new).upsert(true);
        if claim.session(&mut session).await?.upserted_id.is_some() {
            self.invoices.insert_one(invoice(id)).session(&mut session).await?;
        }
        session.commit_transaction().await
    }

    /// Looks up the records, and writes the missing ones with their invoices.
    async fn process_batch(&self, ids: &[MessageId]) -> Result<()> {
        let mut session = self.begin().await?;
        let keys: Vec<Document> = ids.iter().copied().map(Self::key).collect();
        let find = self.records.find(doc! { "_id": { "$in": keys } });
        let mut cursor = find.session(&mut session).await?;
        let known: Vec<Document> = cursor.stream(&mut session).try_collect().await?;
        let is_new = |id: &MessageId| {
            !known
                .iter()
                .any(|record| record.get_document("_id").ok() == Some(&Self::key(*id)))
        };
        let new: Vec<MessageId> = ids.iter().copied().filter(is_new).collect();
        let (records, invoices) = (new.iter().copied().map(Self::record), new.iter().copied().map(invoice));
        self.records.insert_many(records).session(&mut session).await?;
        self.invoices.insert_many(invoices).session(&mut session).await?;
        session.commit_transaction().await
    }
}

/// Measures a transaction with one message and its effect.
fn process(runtime: &Runtime, inbox: &Inbox<MongoInbox>, by_hand: &ByHand, rounds: u32) {
    let (mut our_ids, mut their_ids) = (Ids::default(), Ids::default());
    let ours = |times| {
        timed(times, || {
            let id = our_ids.next();
            let outcome = inbox.process(id, async |tx: &mut MongoTx| {
                let inserted = tx.collection::<Document>("invoices").insert_one(&invoice(id)).await;
                inserted.map(drop)
            });
            assert!(runtime.block_on(outcome).unwrap().may_acknowledge());
        })
    };
    let theirs = |times| timed(times, || runtime.block_on(by_hand.process(their_ids.next())).unwrap());
    compare("process one message", rounds, 5, ours, theirs);
}

/// Measures a transaction with 100 messages and their effects.
fn batch(runtime: &Runtime, inbox: &Inbox<MongoInbox>, by_hand: &ByHand, rounds: u32) {
    let (mut our_ids, mut their_ids) = (Ids::starting_at(1 << 32), Ids::starting_at(1 << 32));
    let next = |ids: &mut Ids| -> Vec<MessageId> { (0..100).map(|_| ids.next()).collect() };
    let ours = |times| {
        timed(times, || {
            let batch = next(&mut our_ids);
            let outcomes = runtime.block_on(inbox.process_batch(
                &batch,
                |id| *id,
                async |tx: &mut MongoTx, new| {
                    let invoices: Vec<Document> = new.iter().map(|id| invoice(**id)).collect();
                    let inserted = tx.collection::<Document>("invoices").insert_many(invoices).await;
                    inserted.map(drop)
                },
            ));
            assert!(outcomes.into_iter().all(|outcome| outcome.unwrap().may_acknowledge()));
        })
    };
    let theirs = |times| {
        timed(times, || {
            runtime.block_on(by_hand.process_batch(&next(&mut their_ids))).unwrap();
        })
    };
    compare("process 100 messages", rounds, 1, ours, theirs);
}

fn pending(runtime: &Runtime, inbox: &Inbox<MongoInbox>, large: u32, rounds: u32) {
    println!(
        "time to take, settle and park a message, in batches of {}",
        backlog::BATCH
    );
    let database = inbox.store().database();
    let open = async |name: String| MongoInbox::builder(database.clone()).collection(name).build();
    runtime.block_on(backlog::compare(large, rounds, open)).unwrap();
}
