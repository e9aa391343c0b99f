//! Messages that have never failed, and are not due yet.

use inbox::PendingState;

use crate::on_each_store;
use crate::store::{Store, failed};

on_each_store! { only_an_explicit_choice_runs_scheduled_messages_early }

fn only_an_explicit_choice_runs_scheduled_messages_early(store: &Store) {
    let waiting = |(id, error)| failed(id, PendingState::Waiting, error);
    let mut messages = [("order", "HTTP 503"), ("a", ""), ("b", ""), ("c", "")].map(waiting);
    for message in &mut messages[2..] {
        message.ordering_key = Some("customer-7".into());
    }
    store.park("billing", messages.into());

    let retried = store.shell("pending retry --waiting --all --no-wait");
    assert_eq!(
        (retried.code, &*retried.stdout),
        (Some(0), "billing: 1 message retried\n")
    );
    assert!(retried.stderr.contains("3 scheduled messages"), "{retried:?}");
    assert_eq!(store.listed("--scheduled"), "a b c");

    let json = store.shell("pending list --waiting --json").json();
    assert!(json.len() == 4 && json.iter().all(|message| message["state"] == "waiting"));
    assert_eq!(json.iter().filter(|message| message["is_scheduled"] == true).count(), 3);
    assert_eq!(store.shell("pending list").success().matches(" scheduled ").count(), 3);
    assert!(store.shell("show a").success().starts_with("billing: scheduled for 2"));

    store.shell("pending retry a --no-wait").success();
    assert_eq!(store.listed("--scheduled"), "b c");
    store.shell("pending retry --scheduled --all --no-wait").success();
    assert_eq!(store.listed("--scheduled"), "");

    store.park("billing", vec![waiting(("d", ""))]);
    store.shell("pending retry --due-before 0s --no-wait").success();
    assert_eq!(store.listed("--scheduled"), "d");
    store
        .shell("pending retry --due-before 2200-01-01T00:00:00Z --no-wait")
        .success();
    assert_eq!(store.listed("--scheduled"), "");
}
