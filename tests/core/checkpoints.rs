//! Checkpoints that need several rows, and how long purges wait for one.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{
    Checkpoint, CheckpointRows, CheckpointSwap, Checkpoints, ConsumerGroup, Error, ErrorKind, Inbox, Key, MemoryInbox,
    Result, async_trait,
};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Counts the requests to a store, and can let something else happen before one of them.
struct Watched {
    inbox: Inbox<MemoryInbox>,
    requests: Mutex<usize>,
    event: Option<(usize, Event)>,
}

enum Event {
    Crash,
    Write(Box<Checkpoint>),
}

impl Watched {
    fn new(inbox: &Inbox<MemoryInbox>, event: Option<(usize, Event)>) -> Self {
        Self {
            inbox: inbox.clone(),
            requests: Mutex::new(0),
            event,
        }
    }

    fn requests(&self) -> usize {
        *self.requests.lock().unwrap()
    }

    async fn request(&self) -> Result<&MemoryInbox> {
        let number = self.requests();
        *self.requests.lock().unwrap() += 1;
        match &self.event {
            Some((at, Event::Crash)) if *at <= number => return Err(Error::new(ErrorKind::Unavailable, "test: crash")),
            Some((at, Event::Write(checkpoint))) if *at == number => write(&self.inbox, checkpoint).await,
            _ => {}
        }
        Ok(self.inbox.store())
    }
}

#[async_trait]
impl Checkpoints for Watched {
    async fn read_checkpoints(&self, group: &ConsumerGroup, prefix: &str) -> Result<CheckpointRows> {
        self.request().await?.read_checkpoints(group, prefix).await
    }

    async fn swap_checkpoint(&self, group: &ConsumerGroup, swap: CheckpointSwap<'_>) -> Result<bool> {
        self.request().await?.swap_checkpoint(group, swap).await
    }

    async fn has_processed_messages(&self, group: &ConsumerGroup) -> Result<bool> {
        self.request().await?.has_processed_messages(group).await
    }

    async fn redate_record(&self, key: &Key, expected: SystemTime, new: SystemTime) -> Result<Option<SystemTime>> {
        self.request().await?.redate_record(key, expected, new).await
    }
}

/// Every other position from `first` on is finished.
fn with_ranges(first: u64, count: u64) -> Checkpoint {
    let mut checkpoint = Checkpoint::new("billing", "orders", 0, SystemTime::UNIX_EPOCH);
    checkpoint
        .finished
        .extend((0..count).map(|index| first + 2 * index..first + 2 * index + 1));
    checkpoint
}

async fn write(inbox: &Inbox<MemoryInbox>, checkpoint: &Checkpoint) {
    let mut table = CheckpointTable::read(inbox.store(), inbox.group()).await.unwrap();
    assert!(table.write(checkpoint).await.unwrap());
}

async fn inbox_with(checkpoint: &Checkpoint) -> Inbox<MemoryInbox> {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    write(&inbox, checkpoint).await;
    inbox
}

async fn parts(inbox: &Inbox<MemoryInbox>) -> BTreeMap<String, String> {
    inbox
        .store()
        .read_checkpoints(inbox.group(), "part/")
        .await
        .unwrap()
        .rows
}

#[tokio::test]
async fn checkpoint_of_any_size_is_read_whole_from_rows_that_every_store_takes() {
    let mut checkpoint = with_ranges(u64::MAX / 2, 5_000);
    for filter in 0..400 {
        checkpoint.change_filter(&format!("{filter}{}", "\"\\ä".repeat(50)));
        checkpoint.finished.add(filter..filter + 1);
    }
    checkpoint
        .finished
        .extend((0..3_000).map(|index| index << 50..(index << 50) + (1 << 49)));
    checkpoint.left_out = with_ranges(1, 2_500).finished;
    let inbox = inbox_with(&checkpoint).await;
    assert_eq!(inbox.checkpoints().await.unwrap(), [checkpoint]);
    for (name, text) in inbox.store().read_checkpoints(inbox.group(), "").await.unwrap().rows {
        assert!(name.len() <= 64 && text.len() < 64 << 10 && text.is_ascii(), "{name}");
        serde_json::from_str::<serde_json::Value>(&text).unwrap();
    }

    write(&inbox, &with_ranges(0, 1_000)).await;
    assert_eq!(parts(&inbox).await.len(), 0);
}

#[tokio::test]
async fn change_costs_only_the_parts_that_it_touches() {
    let mut checkpoint = with_ranges(0, 50_000);
    let store = Watched::new(&inbox_with(&checkpoint).await, None);
    let group = store.inbox.group();
    let mut table = CheckpointTable::read(&store, group).await.unwrap();
    assert!(store.requests() > 50);
    // A read and a write; then also a page and the index, each written and deleted.
    for (positions, requests) in [(99_999..200_000, 2), (40_001..40_002, 6)] {
        let before = store.requests();
        table = CheckpointTable::read_again(&store, group, table.parts().clone())
            .await
            .unwrap();
        checkpoint.finished.add(positions);
        assert!(table.write(&checkpoint).await.unwrap());
        assert_eq!(store.requests() - before, requests);
    }
    assert_eq!(store.inbox.checkpoints().await.unwrap(), [checkpoint]);
}

#[tokio::test]
async fn one_whole_checkpoint_remains_whenever_a_crash_or_another_write_comes_between() {
    let [old, own, other] = [0, 1, 10_000].map(|first| with_ranges(first, 2_500));
    let whole = parts(&inbox_with(&old).await).await.len();
    for at in 0..=3 * whole + 1 {
        for event in [Event::Crash, Event::Write(Box::new(other.clone()))] {
            let is_crash = matches!(event, Event::Crash);
            let store = Watched::new(&inbox_with(&old).await, Some((at, event)));
            let inbox = &store.inbox;
            let replace = async {
                let mut table = CheckpointTable::read(&store, inbox.group()).await?;
                let read = table.checkpoints().unwrap().remove(0);
                assert!(read == old || read == other);
                table.write(&own).await
            };
            let is_written = replace.await.unwrap_or(false);
            let stored = inbox.checkpoints().await.unwrap().remove(0);
            if is_crash {
                assert_eq!(&stored, if is_written { &own } else { &old }, "crash at {at}");
            } else {
                assert!(stored == other || (stored == own && is_written), "write at {at}");
                assert_eq!(parts(inbox).await.len(), whole, "write at {at}");
            }
            assert_eq!(
                (inbox.reset_checkpoints().await.unwrap(), parts(inbox).await.len()),
                (1, 0)
            );
        }
    }
}

#[tokio::test]
async fn missing_part_is_an_error_that_a_reset_repairs() {
    let inbox = inbox_with(&with_ranges(0, 2_500)).await;
    let read = inbox.store().read_checkpoints(inbox.group(), "part/").await.unwrap();
    let swap = read.swap(read.rows.keys().next().unwrap(), None);
    assert!(inbox.store().swap_checkpoint(inbox.group(), swap).await.unwrap());
    let error = inbox.checkpoints().await.unwrap_err();
    assert!(
        error.kind() == ErrorKind::Schema && error.to_string().contains("reset"),
        "{error}"
    );
    inbox.reset_checkpoints().await.unwrap();
    assert_eq!(inbox.checkpoints().await.unwrap(), []);
}

#[tokio::test]
async fn release_keeps_what_is_covered_and_spares_a_long_survey_that_is_continued() {
    let mut old = with_ranges(0, 2_500);
    let inbox = inbox_with(&old).await;
    let now = inbox.store().read_checkpoints(inbox.group(), "").await.unwrap().now;
    let mut continued = Checkpoint::new("billing", "refunds", 10, now);
    continued.add_unsurveyed(0..10, now - 15 * DAY);
    write(&inbox, &continued).await;

    assert_eq!(inbox.release_checkpoints(DAY).await.unwrap(), 1);
    old.is_released = true;
    assert_eq!(inbox.checkpoints().await.unwrap(), [old, continued]);
    assert_eq!(inbox.purge_delay().await.unwrap().as_secs() / DAY.as_secs(), 15);
}

#[tokio::test]
async fn purges_wait_for_an_unfinished_checkpoint_and_check_names_it_until_it_is_released() {
    let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
    let now = inbox.store().read_checkpoints(inbox.group(), "").await.unwrap().now;
    write(&inbox, &Checkpoint::new("billing", "old-orders", 10, now)).await;
    let is_named = async || format!("{:?}", inbox.check().await.unwrap()).contains("old-orders");
    for number in 0..3 {
        let id = inbox_core::MessageId::new(format!("m{number}")).unwrap();
        let _ = inbox.process(id, async |_| Ok::<_, Error>(())).await.unwrap();
        assert_eq!((is_named().await, inbox.purge(DAY).await.unwrap()), (number > 0, 0));
        inbox.store().advance_clock(400 * DAY);
    }
    inbox.release_checkpoints(DAY).await.unwrap();
    assert_eq!((is_named().await, inbox.purge(DAY).await.unwrap()), (false, 3));
}
