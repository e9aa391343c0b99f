//! Selecting jobs by priority and tenant, watching their progress, and canceling them.

use std::fs;
use std::time::Duration;

use inbox::store::internal::AnyStore;
use inbox::{BoxError, Consumer, ConsumerGroup, Inbox, Message, NewMessage, PendingMessage, PendingState, Priority};
use inbox_test_support::eventually;
use tokio::sync::oneshot;

use crate::on_each_store;
use crate::store::{Store, block_on};
use crate::subjects::sorted;

on_each_store! {
    priority_and_tenant_select_only_their_jobs,
    running_job_shows_its_progress_and_can_be_canceled,
}

fn job(id: &str) -> NewMessage {
    NewMessage::new(id, "").unwrap().subject("export")
}

fn stored(job: NewMessage) -> PendingMessage {
    job.into_pending(ConsumerGroup::new("jobs").unwrap()).0
}

fn priority_and_tenant_select_only_their_jobs(store: &Store) {
    let urgent = |id, tenant| job(id).priority(Priority::High).fairness_key(tenant);
    let jobs = [
        urgent("a", "acme"),
        // Only the notes of a delayed job name its tenant.
        urgent("b", "acme").delay(Duration::from_hours(1)),
        urgent("c", "acme-2"),
        job("d").fairness_key("acme"),
        job("e").priority(Priority::High),
        job("f").priority(Priority::Low),
        job("g"),
    ];
    store.park("jobs", jobs.map(stored).into());
    for (options, expected) in [
        ("--priority high", "a b c e"),
        ("--priority normal", "d g"),
        ("--priority low", "f"),
        ("--tenant acme", "a b d"),
        ("--tenant ACME", ""),
        ("--tenant ''", ""),
    ] {
        assert_eq!(sorted(store, options), expected, "{options}");
    }
    let list = store.shell("pending list --tenant acme").success();
    assert!(
        list.contains("PRIORITY") && list.matches(" high ").count() == 2,
        "{list}"
    );
    assert!(
        !store
            .shell("pending list --priority normal")
            .success()
            .contains("PRIORITY")
    );

    let discard = |options| store.shell(&format!("pending discard --waiting --yes {options}"));
    discard("--tenant nobody").fails(3, "no waiting message meets this condition");
    discard("--priority urgent").fails(2, "high, normal, low");
    discard("--priority high --tenant acme").success();
    assert_eq!(sorted(store, "--discarded"), "a b");
    assert_eq!(sorted(store, "--waiting"), "c d e f g");
    store.shell("pending restore --tenant acme").success();
    assert_eq!(sorted(store, "--waiting --priority high --tenant acme"), "a b");
}

#[test]
fn suggested_retry_keeps_the_priority_and_the_tenant() {
    let store = Store::sqlite();
    let dead = |(id, priority, tenant)| {
        let mut dead = stored(job(id).priority(priority).fairness_key(tenant));
        (dead.state, dead.error) = (PendingState::Dead, "timeout".into());
        dead
    };
    let jobs = [
        ("a", Priority::Low, "acme"),
        ("b", Priority::High, "other"),
        ("c", Priority::High, "acme"),
    ];
    store.park("jobs", jobs.map(dead).into());
    let errors = store.shell("pending list --by-error --priority high --tenant acme");
    let errors = errors.success();
    let (_, command) = errors.trim_end().split_once("failure: inbox ").unwrap();
    store.shell(&format!("{command} --no-wait")).success();
    assert_eq!(store.listed("--waiting"), "c");
    for condition in ["--priority high", "--tenant acme"] {
        let blocked = store.shell(&format!("pending list --blocked {condition}"));
        blocked.fails(2, "cannot be used with");
    }
}

/// Runs one job, whose step reports progress and never ends, until `shutdown`.
async fn export(inbox: Inbox<AnyStore>, shutdown: oneshot::Receiver<()>) {
    let step = async |message: &Message| {
        message.step().report_progress("3 of 40 \u{1b}pages");
        std::future::pending::<Result<(), BoxError>>().await
    };
    let consumer = Consumer::from_store(inbox).until(async { drop(shutdown.await) });
    let consumer = consumer.prepare(step).leased(Duration::from_secs(3));
    let counts = consumer.run(async |_, _, (): &()| Ok::<_, BoxError>(()));
    assert_eq!(Box::pin(counts).await.unwrap().processed, 0);
}

fn running_job_shows_its_progress_and_can_be_canceled(store: &Store) {
    store.park("jobs", vec![stored(job("a"))]);
    store.shell("pending retry a --no-wait").success();
    std::thread::scope(|scope| {
        let (stop, stopped) = oneshot::channel();
        scope.spawn(|| block_on(async { export(store.erased("jobs").await, stopped).await }));
        let progress = || store.shell("pending list --json").json()[0]["progress"].take();
        block_on(eventually("progress is stored", async || !progress().is_null()));
        assert_eq!(progress(), "3 of 40 \u{1b}pages");
        for command in ["pending list", "show a"] {
            let text = store.shell(command).success();
            assert!(text.contains(r"3 of 40 \u001bpages"), "{text}");
        }
        // A store without locks rejects a cancellation that a renewal has overlapped.
        let mut canceled = Vec::new();
        block_on(eventually("the job is canceled", async || {
            let ran = store.shell("pending cancel a --yes --json");
            canceled.extend((ran.code == Some(0)).then(|| ran.json().remove(0)));
            !canceled.is_empty()
        }));
        assert_eq!(canceled[0]["was_dequeued"], true);
        drop(stop);
    });
    assert_eq!(store.shell("show a --json").json()[0]["resolution"], "canceled");
}

#[test]
fn cancel_needs_consent_and_is_logged() {
    let store = Store::sqlite();
    store.park("jobs", vec![stored(job("a")), stored(job("b"))]);
    store.process("jobs", &["done"]);
    store.shell("pending cancel a").fails(2, "needs --yes");
    assert_eq!(store.listed(""), "a b");

    let canceled = store.shell("pending cancel a --yes --log log").success();
    assert_eq!((&*canceled, &*store.listed("")), ("jobs: a canceled\n", "b"));
    let log = fs::read_to_string(store.path("log")).unwrap();
    assert!(log.contains(r#"change="cancel""#), "{log}");
    store.shell("cancel a --yes").fails(3, "has already canceled");
    store.shell("cancel done --yes").fails(3, "has already processed");
    store.shell("cancel c --yes").fails(3, "is unknown");
}

#[test]
fn message_that_may_have_effects_is_not_canceled() {
    let store = Store::sqlite();
    let mut partial = stored(job("a"));
    (partial.state, partial.error) = (PendingState::Dead, PendingMessage::CHECK_EFFECTS.into());
    store.park("jobs", vec![partial]);
    store
        .shell("pending cancel a --yes")
        .fails(1, "may already have had effects");
    assert_eq!(store.listed(""), "a");
}
