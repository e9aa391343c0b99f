//! A change applies once, and only to messages that the operator saw and chose.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::http::Method;
use axum::middleware::{self, Next};
use fantoccini::Client;
use fantoccini::actions::{InputSource, MOUSE_BUTTON_LEFT, MouseActions, PointerAction};
use fantoccini::elements::Element;
use fantoccini::key::Key;
use inbox_core::{Inbox, MemoryInbox, MessageId, PendingMessage, PendingState};
use tokio::time::sleep;

use super::{armed, click, connect, connect_with, field, open, return_to_tab, run, see, serve, start, tick, visit};
use crate::scheduled::{failure_and_reminders, scheduled};
use crate::{billing, dead, park};

/// The times between the clicks of a double click, in milliseconds.
const GAPS: [u64; 3] = [100, 400, 800];

fn move_to(element: Element) -> MouseActions {
    MouseActions::new("mouse".into()).then(PointerAction::MoveToElement {
        element,
        duration: None,
        x: 0.into(),
        y: 0.into(),
    })
}

fn then_click(actions: MouseActions) -> MouseActions {
    let button = MOUSE_BUTTON_LEFT;
    actions
        .then(PointerAction::Down { button })
        .then(PointerAction::Up { button })
}

/// Clicks a button, and then clicks whatever is in its place `gap` milliseconds later.
pub(super) async fn double_click(client: &Client, label: &str, gap: u64) {
    let button = see(client, "button", label).await;
    armed(client).await;
    let actions = then_click(move_to(button)).pause(Duration::from_millis(gap));
    client.perform_actions(then_click(actions)).await.unwrap();
}

/// Serves the web UI, and delays the response to each change. Returns the URL, and the times at which changes arrive.
async fn serve_with_delay(inbox: &Inbox<MemoryInbox>, delay: Duration) -> (String, Arc<Mutex<Vec<Instant>>>) {
    let changes = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&changes);
    let layer = middleware::from_fn(move |request: Request, next: Next| {
        let is_change = request.method() == Method::POST;
        log.lock().unwrap().extend(is_change.then(Instant::now));
        async move {
            let response = next.run(request).await;
            sleep(if is_change { delay } else { Duration::ZERO }).await;
            response
        }
    });
    (serve(crate::router(inbox.clone()).layer(layer)).await, changes)
}

async fn with_errors(errors: &[(&str, u32)]) -> Inbox<MemoryInbox> {
    let inbox = billing();
    for &(error, count) in errors {
        for number in 0..count {
            park(&inbox, &dead(&inbox, &format!("{error}-{number}"), error)).await;
        }
    }
    inbox
}

async fn waiting(inbox: &Inbox<MemoryInbox>) -> Vec<String> {
    let waiting = inbox.list_pending(PendingState::Waiting, None, 100).await.unwrap();
    waiting.into_iter().map(|pending| pending.message.original_id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn double_click_does_not_retry_the_next_error() {
    let browser = start().await;
    for has_script in [true, false] {
        let client = connect_with(&browser, has_script).await;
        client.set_window_size(1200, 1000).await.unwrap();
        for gap in GAPS {
            for tries_left in (0..5).rev() {
                let inbox = with_errors(&[("timeout", 13), ("declined", 12), ("invalid", 5)]).await;
                let (url, changes) = serve_with_delay(&inbox, Duration::ZERO).await;
                visit(&client, &format!("{url}/group?name=billing")).await;
                // After this retry, the page has a notice, so the next retry does not shift the list.
                click(&client, "button", "Retry 13").await;
                see(&client, "p", "Retried 13 messages").await;
                armed(&client).await;
                let body = field(&client, "body").await;
                assert_eq!(body.attr("class").await.unwrap().is_some(), has_script);
                let place = see(&client, "button", "Retry 12").await.rectangle().await.unwrap();
                double_click(&client, "Retry 12", gap).await;
                armed(&client).await;

                // On a busy machine, the second click can come so late that it is a choice of its own.
                let changes = changes.lock().unwrap().clone();
                if tries_left > 0
                    && changes
                        .get(2)
                        .is_some_and(|late| *late > changes[1] + Duration::from_secs(1))
                {
                    continue;
                }
                assert_eq!(inbox.count_pending().await.unwrap().dead, 5, "{gap} ms");
                see(&client, "p", "Retried 12 messages").await;
                let next = see(&client, "button", "Retry 5").await.rectangle().await.unwrap();
                assert!(
                    (next.1 - place.1).abs() < 1.0,
                    "the second click must hit the next button"
                );
                break;
            }
        }
        client.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn double_click_reports_the_change_and_keeps_its_undo() {
    let browser = start().await;
    for has_script in [true, false] {
        let client = connect_with(&browser, has_script).await;
        for gap in GAPS {
            let inbox = with_errors(&[("declined", 3)]).await;
            // The second click comes after the change, but before its response.
            let (url, _) = serve_with_delay(&inbox, Duration::from_millis(gap + 500)).await;
            visit(&client, &format!("{url}/discard?group=billing&state=dead&all=1")).await;
            double_click(&client, "Discard 3 messages", gap).await;
            let notice = see(&client, "div[@class='notice']", "").await.text().await.unwrap();
            assert!(notice.starts_with("Discarded 3 messages."), "{gap} ms: {notice}");
            click(&client, "button", "Undo").await;
            see(&client, "p", "Restored 3 messages").await;
            assert_eq!(inbox.count_pending().await.unwrap().dead, 3);
        }
        client.close().await.unwrap();
    }
}

async fn point_at(client: &Client, selector: &str) {
    let element = field(client, selector).await;
    client.perform_actions(move_to(element)).await.unwrap();
}

/// Clicks without moving the pointer.
async fn click_in_place(client: &Client) {
    armed(client).await;
    let actions = then_click(MouseActions::new("mouse".into()));
    client.perform_actions(actions).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn refresh_puts_no_other_message_under_the_pointer() {
    let inbox = billing();
    for id in ["order-1", "order-2", "order-3", "order-4"] {
        inbox.store().advance_clock(Duration::from_secs(1));
        park(&inbox, &dead(&inbox, id, "no amount")).await;
    }
    let discard = async |id| assert!(inbox.discard(MessageId::new(id).unwrap()).await.unwrap());
    let browser = start().await;
    let client = open(&browser, inbox.clone()).await;
    client.set_window_size(1200, 2000).await.unwrap();
    visit(&client, "group?name=billing").await;
    let ticked = tick(&client, "order-4").await;
    point_at(&client, "[aria-label='Retry: order-2']").await;
    discard("order-1").await;
    see(&client, "p", "move the pointer away").await;
    assert!(ticked.is_selected().await.unwrap());
    click_in_place(&client).await;
    see(&client, "p", "Retried 1 message").await;
    assert_eq!(waiting(&inbox).await, ["order-2"]);

    // With the pointer elsewhere, the list is updated, and the buttons that move ignore clicks at first.
    point_at(&client, "h1").await;
    armed(&client).await;
    let watch = r#"const button = document.querySelector("[aria-label='Retry: order-4']");
        const remember = () => (window.whenMoved ??= getComputedStyle(button).pointerEvents);
        new MutationObserver(remember).observe(document.querySelector(".messages"), { childList: true });"#;
    run(&client, watch).await;
    discard("order-3").await;
    see(&client, "h2", "1 message").await;
    assert_eq!(run(&client, "return window.whenMoved").await, "none");
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn button_keeps_its_error_when_another_error_overtakes_it() {
    let inbox = with_errors(&[("declined", 1)]).await;
    let browser = start().await;
    let client = open(&browser, inbox.clone()).await;
    client.set_window_size(1200, 2000).await.unwrap();
    visit(&client, "group?name=billing").await;
    point_at(&client, "#errors button").await;
    for id in ["order-2", "order-3"] {
        park(&inbox, &dead(&inbox, id, "no customer")).await;
    }
    return_to_tab(&client).await;
    see(&client, "p", "move the pointer away").await;
    click_in_place(&client).await;
    see(&client, "p", "Retried 1 message").await;
    assert_eq!(waiting(&inbox).await, ["declined-0"]);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn enter_on_a_checkbox_retries_nothing() {
    let browser = start().await;
    for has_script in [true, false] {
        let inbox = with_errors(&[(PendingMessage::CHECK_EFFECTS, 1), ("declined", 2)]).await;
        let (url, changes) = serve_with_delay(&inbox, Duration::ZERO).await;
        let client = connect_with(&browser, has_script).await;
        visit(&client, &format!("{url}/group?name=billing")).await;
        tick(&client, "declined-0").await.send_keys(&Key::Enter).await.unwrap();

        click(&client, "a", "Inbox").await;
        visit(&client, "confirm-retry?group=billing&state=dead&all=1").await;
        click(&client, "label", "I have checked").await;
        let checkbox = field(&client, "[name=effects]").await;
        checkbox.send_keys(&Key::Enter).await.unwrap();
        assert!(changes.lock().unwrap().is_empty() && waiting(&inbox).await.is_empty());

        let button = see(&client, "button", "Retry 3 messages").await;
        button.send_keys(&Key::Enter).await.unwrap();
        see(&client, "p", "Retried 3 messages").await;
        assert_eq!(changes.lock().unwrap().len(), 1);
        client.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn selected_scheduled_messages_run_only_after_a_confirmation() {
    let inbox = failure_and_reminders(3).await;
    let url = serve(crate::router(inbox.clone())).await;
    let browser = start().await;
    let client = connect(&browser).await;
    visit(
        &client,
        &format!("{url}/group?name=billing&state=waiting&scheduled=yes"),
    )
    .await;
    tick(&client, "reminder-0").await;
    tick(&client, "reminder-2").await;
    click(&client, "button", "Run selected now").await;
    see(&client, "p", "would run early").await;
    assert_eq!(scheduled(&inbox).await, 3);
    click(&client, "button", "Run 2 messages now").await;
    see(&client, "p", "2 still waiting").await;
    see(&client, "a", "reminder-1").await;
    assert_eq!(scheduled(&inbox).await, 1);
    client.close().await.unwrap();
}
