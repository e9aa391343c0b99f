//! How hard a background purge works.

use std::sync::Mutex;
use std::time::Duration;

use inbox_core::{
    Claim, ConsumerGroup, Delivery, Error, ErrorKind, Inbox, InboxStore, Key, Purge, PurgeCursor, Purged, Record,
    RecordAges, Result, Upkeep, async_trait,
};
use tokio::time::{Instant, sleep, timeout};

const MINUTE: Duration = Duration::from_secs(60);
const STEP_TIME: Duration = Duration::from_secs(1);

/// A table that gets records at a constant rate.
struct Table {
    /// A step deletes the records that were written in this time.
    span_of_step: Duration,
    time_per_record: Duration,
    /// A larger step fails.
    limit: u32,
    paging: Paging,
    state: Mutex<State>,
}

/// What steps do that begin at the same cursor.
#[derive(Clone, Copy)]
enum Paging {
    NoCursors,
    SameRecords,
    OtherRecords,
}

struct State {
    /// The steps that have deleted records.
    pages: u32,
    /// The steps that have found their records deleted.
    repeats: u32,
    oldest: Instant,
    steps: usize,
    most_steps: usize,
    last_size: u32,
    /// The least age of the oldest record while several steps were running.
    youngest_in_company: Duration,
}

impl Table {
    fn new(span_of_step: Duration) -> Self {
        let state = Mutex::new(State {
            pages: 0,
            repeats: 0,
            oldest: Instant::now(),
            steps: 0,
            most_steps: 0,
            last_size: 0,
            youngest_in_company: Duration::MAX,
        });
        Self {
            span_of_step,
            time_per_record: STEP_TIME / 1_000,
            limit: u32::MAX,
            paging: Paging::NoCursors,
            state,
        }
    }
}

#[async_trait]
impl InboxStore for Table {
    type Tx = ();

    async fn try_claim(&self, (): &mut (), _: &ConsumerGroup, _: Delivery) -> Result<Claim> {
        Ok(Claim::New)
    }
}

#[async_trait]
impl Upkeep for Table {
    async fn setup(&self) -> Result<()> {
        Ok(())
    }

    async fn find(&self, _: &Key) -> Result<Option<Record>> {
        Ok(None)
    }

    async fn forget(&self, _: &Key) -> Result<bool> {
        Ok(false)
    }

    async fn purge(&self, purge: &Purge) -> Result<Purged> {
        if purge.step.get() > self.limit {
            return Err(Error::new(ErrorKind::Store, "test: too many parameters"));
        }
        self.state.lock().unwrap().steps += 1;
        sleep(self.time_per_record * purge.step.get()).await;
        let mut state = self.state.lock().unwrap();
        state.last_size = purge.step.get();
        state.most_steps = state.most_steps.max(state.steps);
        if state.steps > 1 {
            state.youngest_in_company = state.youngest_in_company.min(state.oldest.elapsed());
        }
        state.steps -= 1;
        if state.oldest.elapsed() < purge.older_than + self.span_of_step {
            return Ok(Purged::new(0, false));
        }
        let position = purge.cursor.map_or(0, |cursor| cursor.position) + 1;
        let next = PurgeCursor { time: 0, position };
        let purged = match self.paging {
            Paging::NoCursors => Purged::new(1_000, true),
            Paging::SameRecords if position <= state.pages.into() => {
                state.repeats += 1;
                return Ok(Purged::new(0, true).continued_at(next));
            }
            Paging::SameRecords | Paging::OtherRecords => Purged::new(1_000, true).continued_at(next),
        };
        state.oldest += self.span_of_step;
        state.pages += 1;
        Ok(purged)
    }

    async fn record_ages(&self, _: &ConsumerGroup) -> Result<RecordAges> {
        let oldest = self.state.lock().unwrap().oldest.elapsed();
        Ok(RecordAges::new(oldest, Duration::ZERO))
    }
}

/// Purges for two hours, after `backlog` without a purge. Returns the oldest record's age, and the most steps at once.
async fn purge(span_of_step: Duration, backlog: Duration) -> (Duration, usize) {
    let inbox = Inbox::new(Table::new(span_of_step), "billing").unwrap();
    sleep(backlog).await;
    let purging = inbox.purge_every(MINUTE, Purge::older_than(3 * MINUTE)).unwrap();
    timeout(120 * MINUTE, purging).await.unwrap_err();
    let state = inbox.store().state.lock().unwrap();
    assert!(
        state.youngest_in_company > 9 * MINUTE / 2,
        "several steps at once, although it has caught up"
    );
    (state.oldest.elapsed(), state.most_steps)
}

#[tokio::test(start_paused = true)]
async fn purge_that_loses_ground_runs_more_steps_at_once() {
    let (oldest, most_steps) = purge(STEP_TIME * 2 / 5, Duration::ZERO).await;
    assert!(oldest < 8 * MINUTE, "{oldest:?}");
    assert_eq!(most_steps, 3);
}

#[tokio::test(start_paused = true)]
async fn purge_that_gains_ground_keeps_to_one_connection() {
    let (oldest, most_steps) = purge(2 * STEP_TIME, 60 * MINUTE).await;
    assert!(oldest < 8 * MINUTE, "{oldest:?}");
    assert_eq!(most_steps, 1);
}

#[tokio::test(start_paused = true)]
async fn purge_leaves_connections_to_the_consumer() {
    assert_eq!(purge(STEP_TIME / 100, Duration::ZERO).await.1, 4);
}

#[tokio::test(start_paused = true)]
async fn steps_of_a_purge_that_is_behind_grow_while_they_are_quick_and_allowed() {
    let usual = || Purge::older_than(MINUTE);
    for (purge, micros_per_record, limit, expected) in [
        (usual(), 5, u32::MAX, 16_000),
        (usual(), 30, u32::MAX, 4_000),
        (usual(), 300, u32::MAX, 1_000),
        (usual(), 5, 2_100, 2_000),
        (usual().in_steps_of(usual().step), 5, u32::MAX, 1_000),
    ] {
        let mut table = Table::new(Duration::ZERO);
        table.time_per_record = Duration::from_micros(micros_per_record);
        table.limit = limit;
        let inbox = Inbox::new(table, "billing").unwrap();
        sleep(3 * MINUTE).await;
        timeout(2 * MINUTE, inbox.purge_every(MINUTE, purge).unwrap())
            .await
            .unwrap_err();
        assert_eq!(inbox.store().state.lock().unwrap().last_size, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn steps_keep_running_at_once_only_if_they_delete_different_records() {
    for (paging, most_steps) in [(Paging::SameRecords, 2), (Paging::OtherRecords, 4)] {
        let mut table = Table::new(STEP_TIME / 100);
        table.paging = paging;
        let inbox = Inbox::new(table, "billing").unwrap();
        let purging = inbox.purge_every(MINUTE, Purge::older_than(MINUTE)).unwrap();
        timeout(30 * MINUTE, purging).await.unwrap_err();
        let state = inbox.store().state.lock().unwrap();
        assert_eq!(state.most_steps, most_steps);
        assert!(state.repeats < state.pages / 10, "{} of {}", state.repeats, state.pages);
    }
}
