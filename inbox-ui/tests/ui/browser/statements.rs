//! What the pages say is true.

use std::time::Duration;

use fantoccini::Client;
use fantoccini::actions::{InputSource, KeyAction, KeyActions};
use fantoccini::key::Key;
use inbox_core::for_consumers::state::{GroupState, LimitRow};
use inbox_core::store::internal::{Call, Hook, Hooked};
use inbox_core::{Inbox, MessageId, PendingChange, PendingFilter, PendingState, Result};

use super::{click, connect, field, open, run, see, serve, start, visit};
use crate::{billing, dead, park, process};

async fn text(client: &Client, selector: &str) -> String {
    field(client, selector).await.text().await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn home_page_is_not_green_while_work_is_stopped() {
    let inbox = billing();
    process(&inbox, "order-1").await;
    let browser = start().await;
    let client = open(&browser, inbox.clone()).await;
    see(&client, "h1[contains(@class, 'good')]", "No dead letters").await;
    let assert_stopped = async |reason| {
        see(&client, "tr", reason).await;
        assert_eq!(text(&client, "h1.bad").await, "Work waits in 1 group");
        assert!(!text(&client, "main").await.contains("Every message"));
    };

    inbox.pause_timers().await.unwrap();
    assert_stopped("Timers paused").await;
    inbox.resume_timers().await.unwrap();
    inbox.pause().await.unwrap();
    assert_stopped("Paused").await;
    inbox.resume().await.unwrap();
    let (state, held_until) = (GroupState::of(&inbox), 4_000_000_000_000_000);
    let hold = LimitRow {
        held_until,
        ..LimitRow::default()
    };
    let limits = state.read::<LimitRow>().await.unwrap();
    assert!(state.write(&limits.with_key("7"), Some(&hold)).await.unwrap());
    assert_stopped("Held back").await;

    click(&client, "a", "billing").await;
    click(&client, "button", "End the hold").await;
    see(&client, "main[not(contains(., 'Held back'))]", "").await;
    visit(&client, "groups").await;
    assert_eq!(text(&client, "h1.good").await, "No dead letters");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn text_copied_from_a_payload_finds_its_message() {
    let payloads = [
        (
            "compact",
            r#"{"order":"A-1","items":[{"sku":"<lamp>"},[]],"amount":250}"#,
        ),
        ("spaced", r#"{"order": "A-2", "items": [1, 2] , "amount" : 250}"#),
        ("indented", "{\n\t\"order\": \"A-3\",\n\t\"amount\": 250\n}\n"),
    ];
    let inbox = billing();
    for (id, payload) in payloads {
        let mut message = dead(&inbox, id, "declined");
        message.message.payload = payload.into();
        park(&inbox, &message).await;
    }
    let browser = start().await;
    let client = open(&browser, inbox).await;
    for (id, _) in payloads {
        visit(&client, &format!("message?group=billing&id={id}")).await;
        let select = "getSelection().selectAllChildren(document.querySelector('pre:not(.error)'))";
        run(&client, select).await;
        let copy = KeyActions::new("keyboard".into())
            .then(KeyAction::Down {
                value: Key::Control.into(),
            })
            .then(KeyAction::Down { value: 'c' });
        client.perform_actions(copy).await.unwrap();
        client.release_actions().await.unwrap();
        visit(&client, "group?name=billing").await;
        let filter = field(&client, "[name=text]").await;
        filter.send_keys(&(Key::Control + "v")).await.unwrap();
        filter.send_keys(&Key::Enter).await.unwrap();
        let heading = see(&client, "h2", "matching").await.text().await.unwrap();
        assert_eq!(heading, "1 matching message", "{}", client.current_url().await.unwrap());
        assert_eq!(text(&client, ".messages a").await, id);
    }
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn until_a_date_includes_that_day() {
    let inbox = billing();
    for id in ["first day", "second day"] {
        park(&inbox, &dead(&inbox, id, "declined")).await;
        inbox.store().advance_clock(Duration::from_secs(24 * 60 * 60));
    }
    let first = inbox.find_pending(MessageId::new("first day").unwrap()).await;
    let created = first.unwrap().unwrap().created_at;
    let date = &humantime::format_rfc3339(created).to_string()[..10];
    let browser = start().await;
    let client = open(&browser, inbox).await;
    for (until, expected) in [
        (date.to_owned(), "1 matching message"),
        (format!(" {date} utc"), "1 matching message"),
        (format!("{date} 00:00"), "0 matching messages"),
    ] {
        visit(&client, "group?name=billing").await;
        let filter = field(&client, "[name=until]").await;
        filter.send_keys(&format!("{until}\n")).await.unwrap();
        assert_eq!(see(&client, "h2", "matching").await.text().await.unwrap(), expected);
    }
    client.close().await.unwrap();
}

/// Makes the counts slow, so that the web UI caches them for longer than the browser needs to load a page.
#[derive(Clone)]
struct SlowCounts;

impl<S: Sync> Hook<S> for SlowCounts {
    async fn around<T: Send>(&self, _: &S, call: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        if call.name == "count_records" {
            tokio::time::sleep(Duration::from_secs(3)).await;
        }
        work.await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heading_agrees_with_its_list() {
    let (store, hook) = (billing().store().clone(), SlowCounts);
    let inbox = Inbox::new(Hooked { store, hook }, "billing").unwrap();
    for number in 0..100 {
        park(&inbox, &dead(&inbox, &format!("order-{number}"), "declined")).await;
    }
    let browser = start().await;
    let client = open(&browser, inbox.clone()).await;
    visit(&client, "group?name=billing&state=dead").await;
    assert_eq!(text(&client, "#messages h2").await, "100 messages");
    let second_page = field(&client, "[rel=next]").await.attr("href").await.unwrap().unwrap();

    let all = inbox.select(&PendingFilter::new()).await.unwrap();
    inbox.apply(PendingChange::Retry, &all, |_| {}).await.unwrap();
    visit(&client, "group?name=billing&state=dead").await;
    let page = text(&client, "main").await;
    for expected in ["Dead 0", "\n0 messages", "No dead letters"] {
        assert!(page.contains(expected) && !page.contains("Retry 100"), "{page}");
    }
    visit(&client, &second_page).await;
    assert!(text(&client, "#empty").await.contains("left on this page"));

    let waiting = inbox.list_pending(PendingState::Waiting, None, 60).await.unwrap();
    let discarded = waiting.iter().collect();
    inbox.apply(PendingChange::Discard, &discarded, |_| {}).await.unwrap();
    visit(&client, "group?name=billing&state=discarded").await;
    assert_eq!(text(&client, "#messages h2").await, "60 messages");
    client.close().await.unwrap();
}

/// Lets no change finish.
#[derive(Clone)]
struct StuckChanges;

impl<S: Sync> Hook<S> for StuckChanges {
    async fn around<T: Send>(&self, _: &S, call: Call, work: impl Future<Output = Result<T>> + Send) -> Result<T> {
        if call.name == "amend_batch" {
            std::future::pending::<()>().await;
        }
        work.await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_during_a_bulk_retry_is_not_blamed_on_another_process() {
    let inbox = billing();
    for id in ["order-1", "order-2"] {
        park(&inbox, &dead(&inbox, id, "declined")).await;
    }
    let (store, hook) = (inbox.store().clone(), StuckChanges);
    let before = serve(crate::router(Inbox::new(Hooked { store, hook }, "billing").unwrap())).await;
    let browser = start().await;
    let client = connect(&browser).await;
    visit(&client, &format!("{before}/group?name=billing")).await;
    click(&client, "button", "Retry all").await;
    click(&client, "button", "Retry 2 messages").await;
    see(&client, "p", "0 of 2 messages so far").await;

    let after = serve(crate::router(inbox.clone())).await;
    let url = client.current_url().await.unwrap();
    visit(&client, &url.as_str().replace(&before, &after)).await;
    let notice = text(&client, ".notice").await;
    assert!(notice.contains("restarted") && !notice.contains("process"), "{notice}");
    click(&client, "button", "Retry all").await;
    click(&client, "button", "Retry 2 messages").await;
    see(&client, "p", "Retried 2 messages").await;
    assert_eq!(inbox.count_pending().await.unwrap().waiting, 2);
    client.close().await.unwrap();
}
