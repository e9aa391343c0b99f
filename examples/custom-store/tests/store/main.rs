//! Runs the conformance suite on the store, and tests what the suite cannot.

#![allow(clippy::result_large_err, reason = "redb's errors are large")]

mod consumer;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use custom_store::{RedbInbox, RedbTx};
use inbox_conformance::{Capability, Fixture, Law, Options, Support, async_trait};
use inbox_core::{
    Acquired, BoxError, Error, ErrorKind, Inbox, Key, MessageId, NewMessage, Pending, Result, Transactions,
};
use redb::{Database, ReadableTable, TableDefinition};
use tempfile::TempDir;

/// How many times each effect was written.
const EFFECTS: TableDefinition<&str, u64> = TableDefinition::new("effects");

/// What this store leaves out: only one process can open it, and an enqueue waits for the only writer.
const ABSENT: [Capability; 2] = [Capability::PromptEnqueues, Capability::WakeUps];

/// A database in its own folder, which is deleted on drop.
struct TestDatabase {
    db: Arc<Database>,
    store: RedbInbox,
    seconds_ahead: Arc<AtomicU64>,
    _folder: TempDir,
}

impl TestDatabase {
    fn new() -> Result<Self, BoxError> {
        let folder = tempfile::tempdir()?;
        let db = Arc::new(Database::create(folder.path().join("inbox.redb"))?);
        let tx = db.begin_write()?;
        tx.open_table(EFFECTS)?;
        tx.commit()?;
        let seconds_ahead = Arc::new(AtomicU64::new(0));
        let ahead = Arc::clone(&seconds_ahead);
        let clock = move || SystemTime::now() + Duration::from_secs(ahead.load(Ordering::Relaxed));
        Ok(Self {
            store: RedbInbox::with_clock(Arc::clone(&db), clock),
            db,
            seconds_ahead,
            _folder: folder,
        })
    }

    fn effects(&self, name: &str) -> Result<u64, redb::Error> {
        let count = self.db.begin_read()?.open_table(EFFECTS)?.get(name)?;
        Ok(count.map_or(0, |count| count.value()))
    }
}

fn write_effect(tx: &RedbTx, name: &str) -> Result<(), redb::Error> {
    let mut effects = tx.open_table(EFFECTS)?;
    let count = effects.get(name)?.map_or(0, |count| count.value());
    effects.insert(name, count + 1)?;
    Ok(())
}

fn failed(error: redb::Error) -> Error {
    Error::new(ErrorKind::Store, "the fixture failed").with_source(error)
}

#[async_trait]
impl Fixture for TestDatabase {
    type Store = RedbInbox;

    /// Only one process can open a redb file, so all consumers share the store. With a database server, return a new
    /// store with its own connections.
    async fn connect(&self) -> Result<RedbInbox> {
        Ok(self.store.clone())
    }

    async fn write_effect(&self, _store: &RedbInbox, tx: &mut RedbTx, name: &str) -> Result<()> {
        write_effect(tx, name).map_err(failed)
    }

    async fn count_effects(&self, name: &str) -> Result<u64> {
        self.effects(name).map_err(failed)
    }

    /// Without this method, many laws skip what depends on time.
    async fn advance_clock(&self, _store: &RedbInbox, by: Duration) -> Result<()> {
        self.seconds_ahead.fetch_add(by.as_secs(), Ordering::Relaxed);
        Ok(())
    }

    /// Add this method when your store is finished. The laws then fail if it loses a capability.
    fn promises(&self, law: Law) -> bool {
        !ABSENT.iter().any(|absent| absent.laws().contains(&law))
    }
}

fn fixture() -> TestDatabase {
    TestDatabase::new().unwrap_or_else(|error| panic!("no database: {error}"))
}

mod laws {
    inbox_conformance::laws!(super::fixture());
}

#[tokio::test(flavor = "multi_thread")]
async fn report_lists_the_capabilities() {
    let optional_laws = Capability::ALL.iter().flat_map(|capability| capability.laws());
    let options = Options::new().only(optional_laws.copied());
    let report = inbox_conformance::run_with(&options, async || fixture()).await;
    for &capability in Capability::ALL {
        let expected = if ABSENT.contains(&capability) {
            Support::Absent
        } else {
            Support::Passed
        };
        assert_eq!(report.support(capability), Some(expected), "{capability} in:\n{report}");
    }
}

#[tokio::test]
async fn claims_and_enqueues_in_the_applications_own_transaction() -> Result<(), BoxError> {
    let database = TestDatabase::new()?;
    let inbox = Inbox::new(database.store.clone(), "billing")?;
    inbox.setup().await?;
    let id = MessageId::new("order-17")?;
    for (commit, duplicate, waiting) in [(false, false, 0), (true, false, 1), (true, true, 1)] {
        let mut tx = database.db.begin_write()?;
        assert_eq!(inbox.is_duplicate(&mut tx, id).await?, duplicate);
        inbox.enqueue(&mut tx, NewMessage::new("reminder-17", "")?).await?;
        if commit {
            tx.commit()?;
        } else {
            tx.abort()?;
        }
        assert_eq!(inbox.count_pending().await?.waiting, waiting);
    }
    Ok(())
}

#[tokio::test]
async fn commit_of_the_application_after_a_failed_enqueue_stores_no_record() -> Result<(), BoxError> {
    let database = TestDatabase::new()?;
    let inbox = Inbox::new(database.store.clone(), "billing")?;
    inbox.setup().await?;
    let key = Key::new(inbox.group().clone(), MessageId::new("reminder-17")?);
    let _lease = database.store.acquire(&key, Duration::from_secs(3600)).await?;
    let mut tx = database.db.begin_write()?;
    assert!(
        inbox
            .enqueue(&mut tx, NewMessage::new("reminder-17", "")?)
            .await
            .is_err()
    );
    tx.commit()?;
    assert!(inbox.find(key.id()).await?.is_none());
    Ok(())
}

#[tokio::test]
async fn lease_is_renewed_while_a_handler_is_the_writer() -> Result<(), BoxError> {
    const HOUR: Duration = Duration::from_secs(60 * 60);
    let database = TestDatabase::new()?;
    let (store, key) = (
        &database.store,
        Key::new("billing".try_into()?, MessageId::new("order-17")?),
    );
    let Acquired::Leased(lease) = store.acquire(&key, HOUR).await? else {
        panic!("the message is not new");
    };
    let handler = store.begin().await?;
    assert!(store.renew(&key, lease.token, 3 * HOUR).await?);
    store.rollback(handler).await?;

    database.advance_clock(store, 2 * HOUR).await?;
    assert!(matches!(store.acquire(&key, HOUR).await?, Acquired::InFlight(_)));
    database.advance_clock(store, 2 * HOUR).await?;
    assert!(matches!(store.acquire(&key, HOUR).await?, Acquired::Leased(_)));
    assert!(!store.renew(&key, lease.token, HOUR).await?);
    Ok(())
}
