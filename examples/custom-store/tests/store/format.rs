//! The stored format. If one of these tests fails, a change needs a new version and a migration.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use custom_store::{Redb, RedbTx};
use inbox_core::{
    BoxError, Checkpoints, ErrorKind, Inbox, MessageId, NewMessage, Pending, PendingState, Priority, Take,
    Transactions, Update, Upkeep,
};
use inbox_key_value::{Clock, Entry, KeyValue, KeyValueInbox, Result, Scan, Write, async_trait};

/// A database whose clock stands still.
struct Frozen(Redb);

#[async_trait]
impl KeyValue for Frozen {
    type Tx = RedbTx;

    async fn begin(&self) -> Result<RedbTx> {
        self.0.begin().await
    }

    async fn lock(&self, tx: &mut RedbTx, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.0.lock(tx, key).await
    }

    async fn write(&self, tx: &mut RedbTx, writes: Vec<Write>) -> Result<()> {
        self.0.write(tx, writes).await
    }

    async fn commit(&self, tx: RedbTx) -> Result<()> {
        self.0.commit(tx).await
    }

    async fn scan(&self, scan: Scan) -> Result<Vec<Entry>> {
        self.0.scan(scan).await
    }

    async fn clock(&self, _: Option<&mut RedbTx>) -> Result<Clock> {
        Ok(Clock::new(
            SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000),
            String::new(),
        ))
    }
}

#[tokio::test]
async fn keys_and_values_are_those_of_version_4_and_a_newer_one_is_refused() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let inbox = Inbox::new(
        KeyValueInbox::new(Frozen(Redb::open(folder.path().join("a"))?)),
        "billing",
    )?;
    let (store, minute) = (inbox.store(), Duration::from_secs(60));
    inbox.setup().await?;
    let rows = store.read_checkpoints(inbox.group(), "").await?;
    store
        .swap_checkpoint(inbox.group(), rows.swap("name", Some("{}")))
        .await?;
    let mut tx = store.begin().await?;
    let _ = inbox
        .try_claim(&mut tx, MessageId::new("done")?.with_payload("a"))
        .await?;
    inbox_core::InboxStore::write_answer(store, &mut tx, &inbox.key(MessageId::new("done")?), b"ok").await?;
    inbox
        .enqueue(
            &mut tx,
            NewMessage::new("running", "b")?.header("c", "d").ordering_key("k"),
        )
        .await?;
    inbox
        .enqueue(&mut tx, NewMessage::new("waiting", "")?.subject("s").delay(minute))
        .await?;
    let urgent = NewMessage::new("urgent", "")?
        .priority(Priority::High)
        .fairness_key("t");
    inbox.enqueue(&mut tx, urgent).await?;
    store.commit(tx).await?;
    let running = store
        .take_batch(inbox.group(), &Take::new(1, minute))
        .await?
        .messages
        .remove(0);
    let leases = [running.message.lease()];
    store.renew_batch(inbox.group(), &leases, 2 * minute).await?;
    let _ = store.acquire(&inbox.key(MessageId::new("leased")?), minute).await?;

    let mut dump = String::new();
    for (key, value) in store.database().scan(Scan::new(vec![0]..vec![2], 100)).await? {
        writeln!(dump, "{} = {}", key.escape_ascii(), value.escape_ascii())?;
    }
    assert!(dump == include_str!("version-4.txt"), "\n{dump}");

    let mut tx = store.begin().await?;
    store.database().write(&mut tx, vec![(vec![0], Some(vec![5]))]).await?;
    store.commit(tx).await?;
    for refused in [store.setup().await, store.ready().await] {
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Schema);
    }
    assert!(!store.check().await?.is_healthy());
    Ok(())
}

#[tokio::test]
async fn data_of_version_1_opens_whole() -> Result<(), BoxError> {
    let folder = tempfile::tempdir()?;
    let database = Frozen(Redb::open(folder.path().join("a"))?);
    let entries = include_str!("version-1.txt")
        .lines()
        .filter_map(|line| line.split_once(" = "));
    let writes = entries.map(|(key, value)| (unescape(key), Some(unescape(value))));
    let mut tx = database.begin().await?;
    database.write(&mut tx, writes.collect()).await?;
    database.commit(tx).await?;
    let inbox = Inbox::new(KeyValueInbox::new(database), "billing")?;
    inbox.setup().await?;

    assert_eq!(
        inbox.find_answer(MessageId::new("done")?).await?.as_deref(),
        Some(&b"ok"[..])
    );
    let counts = inbox.count_pending().await?;
    assert_eq!((counts.waiting, counts.running, counts.leased), (1, 1, 1));
    let running = inbox
        .find_pending(MessageId::new("running")?)
        .await?
        .ok_or("no message")?;
    assert_eq!((running.state, running.message.attempt), (PendingState::Running, 1));
    assert_eq!((&*running.lane, &*running.notes), ("", ""));

    let (store, group) = (inbox.store(), inbox.group());
    assert_eq!(
        store
            .update_batch(group, &[Update::release(running.message.lease())])
            .await?,
        [true]
    );
    let taken = store
        .take_batch(group, &Take::new(9, Duration::from_secs(60)))
        .await?
        .messages;
    let payloads: Vec<_> = taken.iter().map(|taken| &taken.message.payload[..]).collect();
    assert_eq!(payloads, [b"b"]);
    Ok(())
}

/// Reverses `escape_ascii`.
fn unescape(text: &str) -> Vec<u8> {
    let mut rest = text.bytes();
    let mut bytes = Vec::new();
    while let Some(byte) = rest.next() {
        let escaped = if byte == b'\\' { rest.next() } else { None };
        bytes.push(match escaped {
            None => byte,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'x') => {
                let digits: String = rest.by_ref().take(2).map(char::from).collect();
                u8::from_str_radix(&digits, 16).unwrap()
            }
            Some(other) => other,
        });
    }
    bytes
}
