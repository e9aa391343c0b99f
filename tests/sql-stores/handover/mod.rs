//! Keys pass to their next message at once, however transactions overlap, and whichever lanes the messages are in.
//!
//! A seed chooses the steps. Transactions stay open across them, and some steps race with takes. A failure prints them all.
//! `INBOX_TEST_SEEDS` sets the number of seeds, and `INBOX_TEST_SEED` the first.

mod model;

use std::ops::Range;
use std::time::Duration;

use inbox_core::{
    ConsumerGroup, Enqueued, Inbox, InboxStore, LaneQuota, NewMessage, Pending, PendingMessage, PendingState, Priority,
    Result, Take, Transactions,
};
use inbox_test_support::{OneMessage, eventually};
use tokio::task::JoinSet;

use self::model::{KEYS, Model, Open, Row, State};
use crate::database::sqlx::{self, Acquire, AssertSqlSafe, Row as _, raw_sql};
use crate::database::{Database, Pool, Store};

type Driver = <&'static Pool as Acquire<'static>>::Database;

const HOUR: Duration = Duration::from_hours(1);
const STEPS: usize = 120;
const MOST_TRANSACTIONS: usize = 4;

/// More than one sweep visits.
const DELAYED_KEYS: usize = 2_500;

fn is_postgres() -> bool {
    <Driver as sqlx::Database>::NAME == "PostgreSQL"
}

#[tokio::test]
async fn free_key_can_be_taken_after_each_step_of_overlapping_transactions() {
    let database = Database::new(12).await;
    let inbox = database.inbox().await;
    for seed in prepare(&database, &inbox).await {
        run(&database, &inbox, &[], seed).await;
    }
}

/// Returns the seeds.
pub(crate) async fn prepare(database: &Database, inbox: &Inbox<Store>) -> Range<u64> {
    let setting = |name, default: u64| std::env::var(name).map_or(default, |value| value.parse().unwrap());
    // The default seeds have late commits that stall a key if an enqueue marks its message as behind another one.
    let first = setting("INBOX_TEST_SEED", 4);
    let delayed = |number| {
        let name = format!("delayed {number}");
        NewMessage::new(&name, "").unwrap().ordering_key(name).delay(24 * HOUR)
    };
    let mut tx = database.pool.begin().await.unwrap();
    let messages: Vec<NewMessage> = (0..DELAYED_KEYS).map(delayed).collect();
    inbox.enqueue_batch(&mut tx, messages).await.unwrap();
    tx.commit().await.unwrap();
    first..first + setting("INBOX_TEST_SEEDS", 2)
}

pub(crate) async fn run(database: &Database, inbox: &Inbox<Store>, takers: &[Store], seed: u64) {
    println!("seed {seed}");
    let mut run = Run {
        database,
        inbox,
        takers,
        model: Model::default(),
        open: Vec::new(),
        transactions: 0,
        seed,
        random: seed,
    };
    for _ in 0..STEPS {
        let step = tokio::time::timeout(Duration::from_mins(2), Box::pin(run.step())).await;
        assert!(step.is_ok(), "the step waits for an open transaction");
    }
    run.drain().await;
}

enum Transaction {
    Caller(sqlx::Transaction<'static, Driver>),
    Handler(Box<<Store as InboxStore>::Tx>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Commit,
    Rollback,
    Crash,
}

struct Run<'a> {
    database: &'a Database,
    inbox: &'a Inbox<Store>,
    takers: &'a [Store],
    model: Model,
    /// The open transactions with their numbers.
    open: Vec<(usize, Transaction)>,
    transactions: usize,
    seed: u64,
    random: u64,
}

impl Run<'_> {
    fn below(&mut self, end: usize) -> usize {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.random >> 33).unwrap() % end
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Without lasting takers, this is a process that has just started. Its sweep begins at the first key, and ends among the
    /// delayed ones.
    fn taker(&mut self) -> Store {
        match self.takers.len() {
            0 => Store::new(self.database.pool.clone()),
            count => self.takers[self.below(count)].clone(),
        }
    }

    async fn step(&mut self) {
        let (key, has_room) = (self.pick(&KEYS), self.open.len() < MOST_TRANSACTIONS);
        let has_holder = !self.model.held(key).0.is_empty();
        // A late commit matters most if the messages before it are gone by then, so the queues stay short.
        let is_short = self.model.length(key) < 3;
        match self.below(10) {
            0 if has_room => self.begin().await,
            1..=3 if has_room && is_short => self.enqueue(key).await,
            1..=4 if has_room && has_holder => self.settle(key).await,
            5 | 6 if has_holder => {
                self.settle(key).await;
                self.end(self.open.len() - 1, End::Commit).await;
            }
            _ => self.race(key).await,
        }
        self.check().await;
    }

    /// Makes a change while up to three consumers take messages.
    async fn race(&mut self, key: &str) {
        let (before, mut takes) = (self.model.clone(), JoinSet::new());
        for _ in 0..self.pick(&[0, 0, 1, 2, 3]) {
            let limits = Take::new(self.pick(&[1, 2, 9]), HOUR).per_key(self.pick(&[1, 1, 3]));
            let limits = limits.lanes(lanes(self.pick(&[["high", "", "low"], ["low", "", "high"]])));
            println!("at the same time as the next step: {limits:?}");
            takes.spawn(take(self.taker(), self.inbox.group().clone(), limits));
        }
        // A take needs some round trips before it looks at the messages.
        tokio::time::sleep(Duration::from_millis(self.pick(&[0, 1, 3]))).await;
        match self.below(5) {
            0..=2 if !self.open.is_empty() => {
                let place = self.below(self.open.len());
                let end = self.pick(&[
                    End::Commit,
                    End::Commit,
                    End::Commit,
                    End::Commit,
                    End::Rollback,
                    End::Crash,
                ]);
                self.end(place, end).await;
            }
            0..=3 if !self.model.held(key).0.is_empty() => self.give_up(key).await,
            _ => self.operate(takes.is_empty()).await,
        }
        for taken in takes.join_all().await {
            self.note(&taken, &before);
        }
    }

    /// Begins a caller's transaction, which has its snapshot from now on if its level keeps one.
    async fn begin(&mut self) {
        let level = self.pick(&["READ COMMITTED", "REPEATABLE READ"]);
        let begin = if is_postgres() {
            format!("BEGIN ISOLATION LEVEL {level}")
        } else {
            format!("SET TRANSACTION ISOLATION LEVEL {level}; BEGIN")
        };
        let mut tx = self.database.pool.begin_with(AssertSqlSafe(begin)).await.unwrap();
        raw_sql("SELECT * FROM effects").execute(&mut *tx).await.unwrap();
        let number = self.keep_open(Transaction::Caller(tx));
        println!("transaction {number} begins at {level}");
    }

    fn keep_open(&mut self, tx: Transaction) -> usize {
        self.transactions += 1;
        self.open.push((self.transactions, tx));
        self.transactions
    }

    /// Enqueues one message or a batch in an open transaction, which may be a handler's.
    async fn enqueue(&mut self, key: &'static str) {
        if self.open.is_empty() || self.below(3) == 0 {
            self.begin().await;
        }
        let place = self.below(self.open.len());
        let number = self.open[place].0;
        let mut messages = Vec::new();
        for _ in 0..self.pick(&[1, 1, 2, 3]) {
            let (state, delay) = match self.below(12) {
                0 => (State::Delayed, HOUR),
                _ => (State::Due, Duration::ZERO),
            };
            let other_key = self.pick(&KEYS);
            let (key, name) = (self.pick(&[key, key, key, other_key]), self.model.0.len());
            println!("transaction {number} enqueues {name} with {key}, {state:?}");
            let message = NewMessage::new(format!("{name} of seed {}", self.seed), "").unwrap();
            let (id, open) = (message.message.id, Some(Open::Enqueues(number)));
            self.model.0.push(Row { id, key, state, open });
            messages.push(
                message
                    .ordering_key(key)
                    .delay(delay)
                    .priority(Priority::ALL[name / 3 % 3]),
            );
        }
        let (inbox, expected) = (self.inbox, vec![Enqueued::New; messages.len()]);
        let answers = match (&mut self.open[place].1, messages.len()) {
            (Transaction::Caller(tx), 1) => vec![inbox.enqueue(tx, messages.remove(0)).await.unwrap()],
            (Transaction::Caller(tx), _) => inbox.enqueue_batch(tx, messages).await.unwrap(),
            (Transaction::Handler(tx), _) => inbox.enqueue_batch(&mut **tx, messages).await.unwrap(),
        };
        assert_eq!(answers, expected);
    }

    /// Settles the first messages of a holder in a new transaction. Their leases may have expired.
    async fn settle(&mut self, key: &str) {
        let (store, group) = (self.inbox.store(), self.inbox.group());
        let (places, leases) = self.model.held(key);
        let count = 1 + self.below(places.len());
        if self.below(4) == 0 {
            self.expire(key).await;
        }
        println!("transaction {} settles {:?}", self.transactions + 1, &places[..count]);
        let mut tx = store.begin().await.unwrap();
        let settled = store.settle_batch(&mut tx, group, &leases[..count]).await.unwrap();
        assert_eq!(settled, vec![Some(PendingState::Running); count]);
        let number = self.keep_open(Transaction::Handler(Box::new(tx)));
        for &place in &places[..count] {
            self.model.0[place].open = Some(Open::Settles(number));
        }
    }

    async fn end(&mut self, place: usize, end: End) {
        let (store, (number, tx)) = (self.inbox.store(), self.open.remove(place));
        println!("transaction {number} ends: {end:?}");
        match (tx, end) {
            (Transaction::Caller(tx), End::Commit) => tx.commit().await.unwrap(),
            (Transaction::Caller(tx), End::Rollback) => tx.rollback().await.unwrap(),
            (Transaction::Caller(mut tx), End::Crash) => disconnect(self.database, &mut tx).await,
            (Transaction::Handler(tx), End::Commit) => store.commit(*tx).await.unwrap(),
            (Transaction::Handler(tx), End::Rollback) => store.rollback(*tx).await.unwrap(),
            (Transaction::Handler(mut tx), End::Crash) => disconnect(self.database, &mut tx).await,
        }
        self.model.end(number, end == End::Commit);
    }

    /// Ends the leases of a holder, as if it had crashed long ago.
    async fn expire(&mut self, key: &str) {
        let (store, (places, leases)) = (self.inbox.store(), self.model.held(key));
        println!("the leases of {places:?} expire");
        // A renewal passes over a message that a take has locked.
        for lease in leases {
            let key = self.inbox.key(lease.id);
            eventually("the lease has expired", async || {
                let is_valid = repeat(|| store.renew(&key, lease.token, Duration::ZERO)).await;
                let found = store.find_pending(&key).await.unwrap().unwrap();
                !is_valid || found.available_at < Some(found.created_at + HOUR)
            })
            .await;
        }
        self.model.set(&places, State::Due);
    }

    /// Lets a holder crash, or fail at its first message and release the others.
    async fn give_up(&mut self, key: &str) {
        let (store, (places, leases)) = (self.inbox.store(), self.model.held(key));
        let (first, token) = (self.inbox.key(leases[0].id), leases[0].token);
        let (state, retry_after) = match self.below(6) {
            0 | 1 => return self.expire(key).await,
            2 => (State::Due, Some(Duration::ZERO)),
            3 => (State::Delayed, Some(HOUR)),
            4 => (State::Blocking, None),
            _ => (State::Dead, None),
        };
        println!("{} fails, and is {state:?}", places[0]);
        assert!(match state {
            State::Blocking => repeat(|| store.block(&first, token, "failed")).await,
            _ => repeat(|| store.fail(&first, token, "failed", retry_after)).await,
        });
        self.model.set(&places[..1], state);
        self.release(key).await;
    }

    async fn release(&mut self, key: &str) {
        let (store, (places, leases)) = (self.inbox.store(), self.model.held(key));
        if !places.is_empty() {
            println!("{places:?} are released");
            let released = repeat(|| store.release_batch(self.inbox.group(), &leases)).await;
            assert_eq!(released, vec![true; leases.len()]);
            self.model.set(&places, State::Due);
        }
    }

    /// Retries or discards a message. That may be refused if it is running, or if a take has locked it.
    async fn operate(&mut self, is_alone: bool) {
        let includes_due = self.below(3) == 0;
        let places = self.model.places(|row| match row.state {
            State::Held(_) | State::Gone => false,
            state => row.open.is_none() && (includes_due || state != State::Due),
        });
        if places.is_empty() {
            return;
        }
        let (store, place) = (self.inbox.store(), self.pick(&places));
        let Row { id, state, .. } = self.model.0[place];
        let key = self.inbox.key(id);
        let (next, is_changed) = if state == State::Discarded || self.pick(&[true, false]) {
            (State::Due, repeat(|| store.retry(&key)).await)
        } else {
            (State::Discarded, repeat(|| store.discard(&key)).await)
        };
        println!("an operator makes {place} {next:?}: {is_changed}");
        assert!(is_changed || !is_alone || state == State::Due);
        if is_changed {
            self.model.set(&[place], next);
        }
    }

    /// Checks that a take has only the first messages of free keys, as they were `before` a change or are after it.
    fn note(&mut self, taken: &[PendingMessage], before: &Model) {
        let place = |taken: &PendingMessage| self.model.places(|row| row.id == taken.message.id)[0];
        let places: Vec<usize> = taken.iter().map(place).collect();
        println!("a take returns {places:?}");
        for key in KEYS {
            let of_key: Vec<usize> = places
                .iter()
                .copied()
                .filter(|&place| self.model.0[place].key == key)
                .collect();
            let holders = self
                .model
                .places(|row| row.key == key && matches!(row.state, State::Held(_)));
            let (seed, queue) = (self.seed, self.model.describe(key));
            assert!(
                of_key.is_empty() || holders.is_empty(),
                "seed {seed}: {key} has two holders{queue}"
            );
            let is_start = [before, &self.model]
                .iter()
                .any(|model| model.available(key).starts_with(&of_key));
            assert!(
                is_start,
                "seed {seed}: {of_key:?} have overtaken, or {key} is not free{queue}"
            );
        }
        for (place, taken) in places.into_iter().zip(taken) {
            self.model.set(&[place], State::Held(taken.message.lease()));
        }
    }

    /// Takes all keys that are free, and returns them. This needs one call, and one more if that returns interrupted
    /// messages.
    async fn take_free_keys(&mut self, per_key: u32) -> Vec<&'static str> {
        let limits = Take::new(100, HOUR).per_key(per_key).lanes(lanes(["high", "", "low"]));
        let before = self.model.clone();
        for _ in 0..2 {
            let taken = take(self.taker(), self.inbox.group().clone(), limits.clone()).await;
            self.note(&taken, &before);
            if taken.iter().all(|pending| pending.state == PendingState::Waiting) {
                break;
            }
        }
        for key in KEYS {
            let (seed, queue) = (self.seed, self.model.describe(key));
            assert!(
                self.model.available(key).is_empty(),
                "seed {seed}: {key} is free, but was not taken{queue}"
            );
        }
        KEYS.into_iter()
            .filter(|key| !before.available(key).is_empty())
            .collect()
    }

    async fn check(&mut self) {
        let per_key = self.pick(&[1, 1, 3]);
        for key in self.take_free_keys(per_key).await {
            if self.below(3) != 0 {
                self.release(key).await;
            }
        }
    }

    /// Processes all messages, so that the next seed begins without any.
    async fn drain(&mut self) {
        let (store, group) = (self.inbox.store(), self.inbox.group());
        while !self.open.is_empty() {
            self.end(0, End::Commit).await;
        }
        for key in KEYS {
            self.release(key).await;
        }
        for row in &mut self.model.0 {
            if !matches!(row.state, State::Due | State::Gone) {
                assert!(store.retry(&self.inbox.key(row.id)).await.unwrap());
                row.state = State::Due;
            }
        }
        while !self.model.places(|row| row.state != State::Gone).is_empty() {
            for key in self.take_free_keys(30).await {
                let (places, leases) = self.model.held(key);
                store.finish_batch(group, &leases).await.unwrap();
                self.model.set(&places, State::Gone);
            }
        }
    }
}

async fn take(store: Store, group: ConsumerGroup, limits: Take) -> Vec<PendingMessage> {
    repeat(|| store.take_batch(&group, &limits)).await.messages
}

fn lanes(names: [&str; 3]) -> [LaneQuota; 3] {
    names.map(|name| LaneQuota::new(name, u32::MAX))
}

/// Repeats a call that has lost a conflict.
async fn repeat<T, F: Future<Output = Result<T>>>(call: impl Fn() -> F) -> T {
    loop {
        match call().await {
            Err(error) if error.is_retryable() => println!("repeating after: {error:#}"),
            result => return result.unwrap(),
        }
    }
}

/// Lets the server end a connection, and waits until its transaction is rolled back.
async fn disconnect(database: &Database, connection: &mut <Driver as sqlx::Database>::Connection) {
    let own = if is_postgres() {
        "SELECT pg_backend_pid()::int8"
    } else {
        "SELECT CONNECTION_ID()"
    };
    let id: i64 = raw_sql(own).fetch_one(connection).await.unwrap().get_unchecked(0);
    let (end, count) = if is_postgres() {
        (
            format!("SELECT pg_terminate_backend({id})"),
            format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {id}"),
        )
    } else {
        (
            format!("KILL {id}"),
            format!("SELECT count(*) FROM information_schema.processlist WHERE id = {id}"),
        )
    };
    database.run(&end).await;
    eventually("the connection has ended", async || database.number(&count).await == 0).await;
}
