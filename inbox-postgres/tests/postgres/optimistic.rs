//! Batches that are claimed with a plain `INSERT` get the same answers as others.

use std::ops::Range;

use inbox_core::{Delivery, ErrorKind, Inbox, InboxStore, Result, Transactions};
use inbox_postgres::{Builder, PostgresInbox, PostgresTx};
use inbox_test_servers::postgres_url;
use inbox_test_support::eventually;

use crate::database::{Database, WAITING_CLAIMS, id};
use crate::support::driver::{Driver, Sqlx, for_each_driver};

const EFFECT: &str = "INSERT INTO effects VALUES ('a')";

/// The number of records before each test.
const WARM: i64 = 10_000;

/// A store that has seen enough new messages, and another process's.
struct Stores<D> {
    database: Database,
    warm: Inbox<PostgresInbox<D>>,
    other: Inbox<PostgresInbox<D>>,
}

impl<D: Driver> Stores<D> {
    async fn new(configure: fn(Builder<D>) -> Builder<D>) -> Self {
        // A sequence also counts what is rolled back.
        const COUNT_PLAIN_INSERTS: &str = "
            CREATE SEQUENCE plain; CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                IF current_query() LIKE '%has_key AS%' THEN PERFORM nextval('plain'); END IF; RETURN NULL; END $$;
            CREATE TRIGGER note BEFORE INSERT ON inbox_events EXECUTE FUNCTION note()";
        let database = Database::new(1).await;
        let options = [format!("search_path={}", database.schema)];
        let pool = D::connect(&postgres_url(), &options, 3).await.unwrap();
        let inbox = || {
            let builder = PostgresInbox::builder(pool.clone()).longest_wait(std::time::Duration::from_mins(1));
            Inbox::new(configure(builder).build().unwrap(), "billing").unwrap()
        };
        let (warm, other) = (inbox(), inbox());
        warm.setup().await.unwrap();
        database.run(COUNT_PLAIN_INSERTS).await;
        assert_eq!(commit(&warm, -WARM..0).await.unwrap(), [0; 0]);
        Self { database, warm, other }
    }

    async fn plain_inserts(&self) -> i64 {
        self.database
            .number("SELECT last_value * is_called::int FROM plain")
            .await
    }
}

/// Returns the numbers of the duplicates. Those from 150 on have fingerprints.
async fn claim<D: Driver>(
    inbox: &Inbox<PostgresInbox<D>>,
    tx: &mut PostgresTx<D>,
    numbers: Range<i64>,
) -> Result<Vec<i64>> {
    let delivery = |number: i64| match number {
        ..150 => Delivery::new(id(number.to_string())),
        _ => id(number.to_string()).with_payload(number.to_be_bytes()),
    };
    let mut numbers: Vec<i64> = numbers.collect();
    numbers.sort_by_cached_key(|number| delivery(*number).id());
    let deliveries: Vec<Delivery> = numbers.iter().copied().map(delivery).collect();
    let claims = inbox.store().try_claim_batch(tx, inbox.group(), &deliveries).await?;
    let mut duplicates = Vec::new();
    for (number, claim) in numbers.into_iter().zip(claims) {
        if let inbox_core::Claim::Duplicate(record) = claim {
            assert_eq!(record.fingerprint, delivery(number).fingerprint());
            duplicates.push(number);
        }
    }
    duplicates.sort_unstable();
    Ok(duplicates)
}

async fn commit<D: Driver>(inbox: &Inbox<PostgresInbox<D>>, numbers: Range<i64>) -> Result<Vec<i64>> {
    let mut tx = inbox.store().begin().await?;
    let duplicates = claim(inbox, &mut tx, numbers).await?;
    inbox.store().commit(tx).await.map(|()| duplicates)
}

async fn only_an_unexpected_duplicate_ends_the_plain_inserts<D: Driver>() {
    let stores = Stores::<D>::new(|builder| builder).await;
    commit(&stores.other, 350..351).await.unwrap();
    for (numbers, duplicates, plain_inserts) in [
        (0..100, vec![], 1),
        (98..200, vec![98, 99], 2),
        (199..300, vec![199], 3),
        (299..400, vec![299, 350], 4),
        (400..500, vec![], 4),
    ] {
        assert_eq!(commit(&stores.warm, numbers).await.unwrap(), duplicates);
        assert_eq!(stores.plain_inserts().await, plain_inserts);
    }
    assert_eq!(stores.database.counts().await, (WARM + 500, 0));
}

async fn duplicate_does_not_undo_earlier_work_of_the_transaction<D: Driver>() {
    for is_effect in [true, false] {
        let Stores { database, warm, other } = Stores::<D>::new(|builder| builder).await;
        commit(&other, 7..8).await.unwrap();
        let mut tx = warm.store().begin().await.unwrap();
        if is_effect {
            D::run(&mut tx, EFFECT).await.unwrap();
        } else {
            claim(&warm, &mut tx, 100..200).await.unwrap();
        }
        assert_eq!(claim(&warm, &mut tx, 0..100).await.unwrap(), [7]);
        warm.store().commit(tx).await.unwrap();
        assert_eq!(
            database.counts().await,
            if is_effect { (WARM + 100, 1) } else { (WARM + 200, 0) }
        );
    }
}

for_each_driver!(only_an_unexpected_duplicate_ends_the_plain_inserts);
for_each_driver!(duplicate_does_not_undo_earlier_work_of_the_transaction);

#[tokio::test]
async fn message_in_flight_is_a_duplicate_only_after_its_commit() {
    for (is_same_store, commits) in [(true, true), (true, false), (false, true), (false, false)] {
        let Stores { database, warm, other } = Stores::<Sqlx>::new(|builder| builder).await;
        let rival = if is_same_store { &warm } else { &other };
        let mut tx = rival.store().begin().await.unwrap();
        claim(rival, &mut tx, 7..8).await.unwrap();
        let end = async {
            eventually("the batch waits", async || database.number(WAITING_CLAIMS).await == 1).await;
            if commits {
                rival.store().commit(tx).await
            } else {
                rival.store().rollback(tx).await
            }
        };
        let (duplicates, ()) = tokio::try_join!(commit(&warm, 0..100), end).unwrap();
        assert_eq!(duplicates, Vec::from_iter(commits.then_some(7)));
        assert_eq!(database.counts().await, (WARM + 100, 0));
    }
}

#[tokio::test]
async fn handlers_commit_stores_nothing_after_a_wrong_guess() {
    let settings: [fn(Builder) -> Builder; 2] = [|one| one.hash_partitions(2), |one| one.strict_transactions(true)];
    for configure in settings {
        let stores = Stores::new(configure).await;
        commit(&stores.other, 7..8).await.unwrap();
        let mut tx = stores.warm.store().begin().await.unwrap();
        assert_eq!(claim(&stores.warm, &mut tx, 0..100).await.unwrap(), [7]);
        assert!(Sqlx::run(&mut tx, "COMMIT").await.is_err());
        assert_eq!(
            (stores.plain_inserts().await, stores.database.counts().await),
            (1, (WARM + 1, 0))
        );
    }
}

#[tokio::test]
async fn nothing_is_new_after_the_primary_key_was_dropped() {
    let Stores { database, warm, .. } = Stores::<Sqlx>::new(|builder| builder).await;
    commit(&warm, 0..50).await.unwrap();
    database
        .run("ALTER TABLE inbox_events DROP CONSTRAINT inbox_events_pkey")
        .await;
    assert_eq!(commit(&warm, 50..100).await.unwrap_err().kind(), ErrorKind::Schema);
}

#[tokio::test]
async fn builder_turns_the_plain_inserts_off() {
    let stores = Stores::<Sqlx>::new(|builder| builder.optimistic_batches(false)).await;
    commit(&stores.warm, 0..100).await.unwrap();
    assert_eq!(stores.plain_inserts().await, 0);
}
