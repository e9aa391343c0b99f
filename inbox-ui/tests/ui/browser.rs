//! Tests in a real browser.

mod choices;
mod jobs;
mod layout;
mod login;
mod statements;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use fantoccini::{Client, ClientBuilder, Locator};
use hyper_util::client::legacy::connect::HttpConnector;
use inbox_consumer::{Consumer, MemoryBroker, Status};
use inbox_core::{BoxError, Inbox, Pending, Transactions, Upkeep};
use inbox_sqlite::SqliteInbox;
use inbox_test_servers::Browser;
use inbox_test_support::{Wait, eventually};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::sync::{Notify, oneshot};

use crate::scheduled::{failure_and_reminders, scheduled};
use crate::{billing, dead, park};

static ATTEMPTS: AtomicU32 = AtomicU32::new(0);
static RETRIED: Notify = Notify::const_new();
static FINISH: Notify = Notify::const_new();

async fn start() -> Browser {
    tokio::task::spawn_blocking(Browser::start).await.unwrap()
}

async fn connect(browser: &Browser) -> Client {
    connect_with(browser, true).await
}

async fn connect_with(browser: &Browser, has_script: bool) -> Client {
    let setting = if has_script { 1 } else { 2 };
    let preferences = serde_json::json!({"profile.managed_default_content_settings.javascript": setting});
    let options = serde_json::json!({"goog:chromeOptions": {"args": browser.arguments(), "prefs": preferences}});
    let Value::Object(capabilities) = options else {
        unreachable!()
    };
    ClientBuilder::new(HttpConnector::new())
        .capabilities(capabilities)
        .connect(&browser.url())
        .await
        .unwrap()
}

/// Serves the page, and opens it.
async fn open(browser: &Browser, inbox: Inbox<impl Upkeep + Pending>) -> Client {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    tokio::spawn(inbox_ui::serve(inbox, listener, None, std::future::pending()));
    let client = connect(browser).await;
    client.goto(&url).await.unwrap();
    client
}

/// Serves a router, and returns its URL.
async fn serve(router: Router) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, router).into_future());
    url
}

/// Goes to a URL, which can be relative to the current page.
async fn visit(client: &Client, page: &str) {
    client.goto(page).await.unwrap();
}

async fn run(client: &Client, script: &str) -> Value {
    client.execute(script, Vec::new()).await.unwrap()
}

/// Waits until the page's controls accept clicks.
async fn armed(client: &Client) {
    let script = "return document.readyState == 'complete' && document.getAnimations().length == 0";
    let is_armed = async || run(client, script).await == true;
    let wait = Wait::seconds(300).every_millis(50);
    wait.eventually("the controls accept clicks", is_armed).await;
}

async fn click(client: &Client, element: &str, text: &str) {
    see(client, element, text).await;
    if element != "a" {
        armed(client).await;
    }
    see(client, element, text).await.click().await.unwrap();
}

/// Clicks a message's checkbox.
async fn tick(client: &Client, id: &str) -> fantoccini::elements::Element {
    let checkbox = see(client, &format!("input[@aria-label='Select {id}']"), "").await;
    armed(client).await;
    checkbox.click().await.unwrap();
    checkbox
}

/// Waits for an element that contains this text, and returns it.
async fn see(client: &Client, element: &str, text: &str) -> fantoccini::elements::Element {
    let path = format!("//{element}[contains(., '{text}')]");
    let wait = client
        .wait()
        .at_most(Duration::from_secs(300))
        .every(Duration::from_millis(20));
    let found = wait.for_element(Locator::XPath(&path)).await;
    found.unwrap_or_else(|error| panic!("no {element} with the text {text}: {error}"))
}

/// Makes the page update immediately, instead of after some seconds.
async fn return_to_tab(client: &Client) {
    let script = "document.dispatchEvent(new Event('visibilitychange'))";
    client.execute(script, Vec::new()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_retries_a_dead_letter_and_sees_it_succeed() {
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteInbox::open(folder.path().join("inbox.db")).await.unwrap();
    let inbox = Inbox::new(store, "billing").unwrap();
    inbox.setup().await.unwrap();

    // The first attempt fails. The second one waits until the browser has seen that it runs.
    let broker = MemoryBroker::new();
    broker.publish("orders", "order-17", r#"{"amount":250}"#);
    let consumer = Consumer::new(broker, inbox.clone()).attempts(1);
    let consumer = tokio::spawn(consumer.run(async |_tx, _message| {
        if ATTEMPTS.fetch_add(1, Ordering::Relaxed) == 0 {
            return Err(BoxError::from("the card was declined"));
        }
        RETRIED.notify_one();
        FINISH.notified().await;
        Ok(())
    }));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let (stop, stopped) = oneshot::channel::<()>();
    let server = tokio::spawn(inbox_ui::serve(inbox, listener, None, async { drop(stopped.await) }));

    let browser = start().await;
    let client = connect(&browser).await;
    client.goto(&url).await.unwrap();
    see(&client, "h1", "1 dead letter").await;
    click(&client, "a", "billing").await;
    see(&client, "p", "the card was declined").await;
    click(&client, "a", "order-17").await;
    see(&client, "h2", "Dead letter").await;
    see(&client, "pre", "\"amount\":250").await;
    click(&client, "button", "Retry").await;

    see(&client, "p", "Retried 1 message").await;
    RETRIED.notified().await;
    return_to_tab(&client).await;
    see(&client, "h2", "Running").await;
    // A reload would remove this variable.
    client.execute("window.isSamePage = true", Vec::new()).await.unwrap();
    FINISH.notify_one();
    see(&client, "h2", "Processed").await;
    see(&client, "p", "Retried 1 message: 1 processed.").await;
    assert_eq!(
        client.execute("return window.isSamePage", Vec::new()).await.unwrap(),
        true
    );

    drop(stop);
    server.await.unwrap().unwrap();
    return_to_tab(&client).await;
    see(&client, "p", "The web UI server is not responding").await;
    see(&client, "h2", "Processed").await;
    client.close().await.unwrap();
    consumer.abort();
}

async fn field(client: &Client, selector: &str) -> fantoccini::elements::Element {
    client.find(Locator::Css(selector)).await.unwrap()
}

/// Stores these dead letters directly, because a consumer would take much longer.
const OTHER_DEAD_LETTERS: &str = r#"
    WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < 99999)
    INSERT INTO inbox_pending (event_id, consumer_group, message_id, state, attempts, error, token, payload)
    SELECT CAST(printf('%016d', n) AS BLOB), 'billing', 'event-' || n, 'dead', 1, 'no amount', 1,
        CAST(printf('{"order":"A-%06d"}', n) AS BLOB)
    FROM numbers"#;

#[tokio::test(flavor = "multi_thread")]
async fn operator_finds_one_of_100_000_dead_letters_and_corrects_it() {
    const ORIGINAL: &str = r#"{"order":"A-731042"}"#;
    const CORRECTED: &str = "{\"order\":\"A-731042\",\n\"amount\":250}";
    let folder = tempfile::tempdir().unwrap();
    let store = SqliteInbox::builder().busy_timeout(Duration::from_secs(60));
    let store = store.open(folder.path().join("inbox.db")).await.unwrap();
    let inbox = Inbox::new(store.clone(), "billing").unwrap();
    inbox.setup().await.unwrap();
    let tx = store.begin().await.unwrap();
    tx.execute_batch("CREATE TABLE invoices (payload)").unwrap();
    tx.execute_batch(OTHER_DEAD_LETTERS).unwrap();
    store.commit(tx).await.unwrap();

    let broker = MemoryBroker::new();
    let consumer = Consumer::new(broker.clone(), inbox.clone()).attempts(1);
    let consumer = tokio::spawn(consumer.run(async |tx, message| {
        tx.execute("INSERT INTO invoices VALUES (?1)", [&message.payload])?;
        let order: serde_json::Value = serde_json::from_slice(&message.payload)?;
        order.get("amount").map(drop).ok_or_else(|| BoxError::from("no amount"))
    }));
    broker.publish("orders", "event-100000", ORIGINAL);
    broker.drained().await;

    let browser = start().await;
    let client = open(&browser, inbox.clone()).await;
    see(&client, "h1", "100,000 dead letters").await;
    field(&client, "[type=search]")
        .await
        .send_keys("A-731042\n")
        .await
        .unwrap();
    see(&client, "p", "search the payloads").await;
    click(&client, "a", "billing").await;
    see(&client, "h2", "1 matching message").await;
    click(&client, "a", "event-100000").await;
    click(&client, "a", "Correct the payload").await;
    let payload = see(&client, "textarea", "A-731042").await;
    payload.clear().await.unwrap();
    payload.send_keys(CORRECTED).await.unwrap();
    click(&client, "button", "Retry with this payload").await;
    see(&client, "h2", "Processed").await;
    client.close().await.unwrap();

    broker.publish("orders", "event-100000", ORIGINAL);
    broker.drained().await;
    consumer.abort();
    assert_eq!(inbox.count_pending().await.unwrap().dead, 99_999);
    let tx = store.begin().await.unwrap();
    let invoices = tx.query_row("SELECT group_concat(payload) FROM invoices", [], |row| {
        row.get::<_, String>(0)
    });
    assert_eq!(invoices.unwrap(), CORRECTED);
}

#[tokio::test(flavor = "multi_thread")]
async fn ticks_and_typed_text_survive_updates_of_the_page() {
    let inbox = billing();
    for id in ["order-1", "order-2", "order-3"] {
        park(&inbox, &dead(&inbox, id, "no amount")).await;
    }
    let browser = start().await;
    let client = open(&browser, inbox.clone()).await;
    click(&client, "a", "billing").await;
    click(&client, "body[@class='has-script']//label", "Select this page").await;
    tick(&client, "order-2").await;
    field(&client, "[name=text]").await.send_keys("typed").await.unwrap();
    park(&inbox, &dead(&inbox, "order-4", "no amount")).await;
    return_to_tab(&client).await;
    see(&client, "a", "order-4").await;
    assert_eq!(
        field(&client, "[name=text]")
            .await
            .prop("value")
            .await
            .unwrap()
            .unwrap(),
        "typed"
    );

    click(&client, "button", "Discard selected").await;
    click(&client, "button", "Discard 2 messages").await;
    click(&client, "button", "Undo").await;
    see(&client, "p", "Restored 2 messages").await;
    assert_eq!(inbox.count_pending().await.unwrap().dead, 4);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_all_leaves_scheduled_messages_to_their_own_tab() {
    let inbox = failure_and_reminders(8).await;
    let browser = start().await;
    let client = open(&browser, inbox.clone()).await;
    click(&client, "a", "billing").await;
    see(&client, "a", "order-1").await;
    let text = async |selector| field(&client, selector).await.text().await.unwrap();
    assert!(!text("#messages").await.contains("reminder"));
    see(&client, "nav/a", "Waiting 2").await;
    click(&client, "button", "Retry all").await;
    click(&client, "button", "Retry 2 messages").await;
    see(&client, "p", "Retried 2 messages").await;
    assert_eq!(scheduled(&inbox).await, 8);

    click(&client, "nav/a", "Scheduled 8").await;
    see(&client, "a", "reminder-7").await;
    let list = text("#messages").await;
    assert!(!list.contains("order-") && !list.contains("Retry"), "{list}");
    click(&client, "button", "Run all now").await;
    see(&client, "p", "would run early").await;
    assert_eq!(scheduled(&inbox).await, 8);
    click(&client, "button", "Run 8 messages now").await;
    see(&client, "p", "8 still waiting").await;
    assert_eq!(scheduled(&inbox).await, 0);
    client.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn consumer_processes_a_double_clicked_correction_once_and_stops_for_a_pause() {
    let (inbox, broker) = (billing(), MemoryBroker::new());
    let handled = Arc::new(Mutex::new(Vec::new()));
    let (consumer, log) = (Consumer::new(broker.clone(), inbox.clone()), Arc::clone(&handled));
    let status = consumer.status();
    let consumer = tokio::spawn(consumer.attempts(1).run(async move |_tx, message| {
        let amount: u32 = serde_json::from_slice(&message.payload)?;
        log.lock().unwrap().push(amount);
        Ok::<_, BoxError>(())
    }));
    broker.publish("orders", "order-1", "null");
    broker.drained().await;

    let browser = start().await;
    let client = open(&browser, inbox.clone()).await;
    visit(&client, "repair?group=billing&id=order-1").await;
    let payload = field(&client, "textarea").await;
    payload.clear().await.unwrap();
    payload.send_keys("250").await.unwrap();
    choices::double_click(&client, "Retry with this payload", 100).await;
    see(&client, "p", "Corrected the payload").await;
    see(&client, "h2", "Processed").await;

    click(&client, "a", "billing").await;
    click(&client, "button", "Pause the group").await;
    see(&client, "h2", "Paused").await;
    eventually("the consumer pauses", async || status.get() == Status::Paused).await;
    broker.publish("orders", "order-2", "17");
    // A consumer that ignored the pause would take the message while the browser loads this page.
    visit(&client, "groups").await;
    click(&client, "a", "billing").await;
    armed(&client).await;
    assert_eq!(*handled.lock().unwrap(), [250]);
    click(&client, "button", "Resume the group").await;
    broker.drained().await;
    assert_eq!(*handled.lock().unwrap(), [250, 17]);
    client.close().await.unwrap();
    consumer.abort();
}
