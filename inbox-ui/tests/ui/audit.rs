//! The application's authentication middleware names the user in the log line of each change.

use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{self, Next};
use axum::response::Response;
use inbox_core::for_consumers::state::{GroupState, LimitRow};
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{Inbox, Result, Timer, Transactions};
use inbox_test_support::{Logs, eventually};
use tokio::time::sleep;
use tracing::{Instrument, Level};

use crate::forms::press;
use crate::{billing, dead, get, park, post};

/// The targets that the guide tells users to enable. The application's own target logs only errors.
const LEVELS: &[(&str, Level)] = &[
    ("", Level::ERROR),
    ("inbox_core", Level::INFO),
    ("inbox_ui", Level::INFO),
];

/// Adds an application's own middleware, which names a fixed user in its span.
fn logged_in(ui: &Router, user: &'static str) -> Router {
    async fn authenticate(State(user): State<&'static str>, request: Request, next: Next) -> Response {
        next.run(request)
            .instrument(tracing::error_span!("operator", user))
            .await
    }
    ui.clone().layer(middleware::from_fn_with_state(user, authenticate))
}

#[tokio::test]
async fn each_change_names_its_user() {
    let (log, _collecting) = Logs::collect(LEVELS);
    let inbox = billing();
    park(&inbox, &dead(&inbox, "order-1", "no amount")).await;
    let mut tx = inbox.store().begin().await.unwrap();
    let timer = Timer::new("remind", "").unwrap().id("remind-1");
    inbox.set_timer(&mut tx, timer).await.unwrap();
    inbox.store().commit(tx).await.unwrap();
    let (state, held_until) = (GroupState::of(&inbox), 4_000_000_000_000_000);
    let hold = LimitRow {
        held_until,
        ..LimitRow::default()
    };
    let limits = state.read::<LimitRow>().await.unwrap();
    assert!(state.write(&limits.with_key("7"), Some(&hold)).await.unwrap());

    let ui = crate::router(inbox.clone());
    let assert_logged = |change: &str, user: &str| {
        let text = log.take_text();
        let is_named = text.contains(&format!("change={change:?}")) && text.contains(&format!("user={user}"));
        assert!(is_named && text.lines().count() == 1, "{change} by {user}: {text}");
    };
    let changes = [
        ("/discard", "message=order-1", "discard"),
        ("/restore", "message=order-1", "restore"),
        ("/retry", "message=order-1", "retry"),
        ("/pause", "", "pause"),
        ("/resume", "", "resume"),
        ("/pause-timers", "", "pause timers"),
        ("/resume-timers", "", "resume timers"),
        ("/request-timer", "name=remind&request=cancel", "cancel timer"),
        ("/end-hold", "id=7", "end hold"),
    ];
    for ((path, form, change), user) in changes.into_iter().zip(["ann", "bob"].into_iter().cycle()) {
        post(&logged_in(&ui, user), path, &format!("group=billing&{form}")).await;
        assert_logged(change, user);
    }

    let ui = logged_in(&ui, "eve");
    let form = get(&ui, "/repair?group=billing&id=order-1").await;
    press(&ui, &form, "Retry with this payload", &[("payload", "[]")]).await;
    assert_logged("repair", "eve");
}

/// Delays each batch, so that a bulk change outlasts its request.
#[derive(Clone)]
struct SlowBatches;

impl<S: Sync> Hook<S> for SlowBatches {
    async fn around<T: Send>(&self, _: &S, call: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        if call.name == "amend_batch" {
            sleep(Duration::from_secs(5)).await;
        }
        work.await
    }
}

#[tokio::test(start_paused = true)]
async fn bulk_changes_keep_their_users_in_the_background() {
    let (log, _collecting) = Logs::collect(LEVELS);
    let (store, hook) = (billing().store().clone(), SlowBatches);
    let inbox = Inbox::new(Hooked { store, hook }, "billing").unwrap();
    let ui = crate::router(inbox.clone());
    let users = [("ann", "billing"), ("bob", "shipping")];
    for (user, group) in users {
        let inbox = inbox.for_group(group).unwrap();
        for number in 0..20 {
            park(&inbox, &dead(&inbox, &format!("order-{number}"), "no amount")).await;
        }
        post(&logged_in(&ui, user), "/discard", &format!("group={group}&all=dead")).await;
        assert_eq!(
            log.count_lines(&[group]),
            0,
            "the request must end before the first batch"
        );
    }

    // The batches have 1, 10 and 9 messages.
    eventually("all batches are logged", async || log.count_lines(&["discard"]) == 6).await;
    for (user, group) in users {
        assert_eq!(log.count_lines(&["discard", group, &format!("user={user}")]), 3);
    }
}
