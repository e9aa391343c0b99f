//! Operators type the name of a job, timer or schedule where a command expects a message id.

use std::time::{Duration, SystemTime};

use inbox::sqlite::{SqliteInbox, SqliteTx};
use inbox::{BoxError, Error, Inbox, Routes, Schedule, TestKit, Timer, Transactions};
use inbox_test_support::OneMessage;

use crate::store::{Store, block_on, dead};

const HOUR: Duration = Duration::from_hours(1);

async fn fail(_: &mut SqliteTx, (): ()) -> Result<(), BoxError> {
    Err(Error::poison("no such crate").into())
}

async fn fail_report(tx: &mut SqliteTx, _: SystemTime) -> Result<(), BoxError> {
    fail(tx, ()).await
}

/// Sets a timer whose id is derived from the message being handled.
async fn remind(tx: &mut SqliteTx, (): (), inbox: &Inbox<SqliteInbox>) -> Result<(), BoxError> {
    Ok(inbox.set_timer(tx, Timer::new("derived", "")?.subject("fail")).await?)
}

async fn billing(store: &Store) -> Inbox<SqliteInbox> {
    let sqlite = SqliteInbox::builder().table(&store.table);
    Inbox::new(sqlite.open(store.path("inbox.db")).await.unwrap(), "billing").unwrap()
}

/// Lets a requested job, two timers and a schedule's run become dead letters.
fn store_with_dead_letters() -> Store {
    let store = Store::sqlite();
    block_on(async {
        let inbox = billing(&store).await;
        let timer = |name, subject| Timer::new(name, "").unwrap().subject(subject);
        let mut tx = inbox.store().begin().await.unwrap();
        inbox.request_run(&mut tx, timer("index-tokio", "fail")).await.unwrap();
        for timer in [
            timer("explicit", "fail").id("own-id"),
            timer("set", "remind").id("set-1"),
        ] {
            inbox.set_timer(&mut tx, timer).await.unwrap();
        }
        inbox.store().commit(tx).await.unwrap();
        let routes = Routes::new(inbox.clone()).on("fail", fail).on("remind", remind);
        let routes = routes.schedule(Schedule::every("report", HOUR).unwrap(), fail_report);
        let kit = TestKit::new(&inbox, routes).friendly();
        assert_eq!(Box::pin(kit.advance(HOUR)).await.unwrap().dead_letters.len(), 4);
    });
    store
}

/// Runs a command that finds no message, and then the first command that its error suggests.
fn follow_suggestion(store: &Store, command: &str) -> String {
    let ran = store.shell(command);
    assert_eq!(ran.code, Some(3), "{ran:?}");
    let suggested = ran.stderr.split('`').nth(1).unwrap();
    store.shell(suggested.strip_prefix("inbox ").unwrap()).success()
}

#[test]
fn name_leads_to_the_dead_letter_of_its_job_timer_or_schedule() {
    let store = store_with_dead_letters();
    for (name, id) in [
        ("index-tokio", "index-tokio@"),
        ("derived", "derived@billing/"),
        ("explicit", "own-id"),
        ("report", "report@"),
    ] {
        for command in ["show", "pending retry"] {
            let shown = follow_suggestion(&store, &format!("{command} {name}"));
            assert!(shown.starts_with("billing: dead letter"), "{name}: {shown}");
            assert!(shown.contains(&format!("message id {id}")), "{name}: {shown}");
        }
    }
    store.shell("show index").fails(3, "the message index is unknown");
}

#[test]
fn name_leads_to_an_old_dead_letter_in_a_group_that_is_too_large_to_scan() {
    const MAX_SCANNED: usize = 10_000;
    let store = store_with_dead_letters();
    // `Store::park` commits each message, which is too slow for this many.
    block_on(async {
        let inbox = billing(&store).await;
        let mut tx = inbox.store().begin().await.unwrap();
        for number in 0..MAX_SCANNED {
            let mut newer = dead(&number.to_string(), "timeout");
            newer.group = inbox.group().clone();
            assert!(inbox.try_claim(&mut tx, newer.message.id).await.unwrap().is_new());
            assert!(inbox.store().park(&mut tx, &newer, HOUR).await.unwrap());
        }
        inbox.store().commit(tx).await.unwrap();
    });
    let shown = follow_suggestion(&store, "show report");
    assert!(shown.contains("message id report@"), "{shown}");
}

#[test]
fn name_leads_to_a_timer_that_has_not_fired() {
    let store = Store::sqlite();
    let timer = Timer::new("later", "").unwrap().id("later-1").subject("remind");
    store.set_timers("billing", vec![timer.after(HOUR)]);
    assert!(follow_suggestion(&store, "show later").contains("remind"));
    store.shell("show later").fails(3, "inbox timers show later");
}

#[test]
fn ordinary_id_with_an_at_sign_is_not_a_job() {
    let store = Store::sqlite();
    store.park("billing", vec![dead("ann@example.com", "timeout")]);
    store.shell("show ann").fails(3, "the message ann is unknown");
}
