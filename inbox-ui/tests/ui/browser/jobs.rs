//! An operator finds jobs by priority and tenant.

use super::{click, field, open, run, see, start};
use crate::jobs::{URGENT, discarded, six_hundred_jobs};

#[tokio::test(flavor = "multi_thread")]
async fn operator_finds_the_urgent_jobs_of_one_tenant_among_600() {
    let inbox = six_hundred_jobs().await;
    let browser = start().await;
    let client = open(&browser, inbox.clone()).await;
    click(&client, "a", "billing").await;
    see(&client, "h2", "600 messages").await;

    let priority = field(&client, "select[name=priority]").await;
    priority.select_by_value("high").await.unwrap();
    field(&client, "[name=tenant]")
        .await
        .send_keys("tenant-3")
        .await
        .unwrap();
    click(&client, "button", "Filter").await;
    see(&client, "h2", "6 matching messages").await;
    let script = "return [...document.querySelectorAll('li[id^=message]')]
        .filter((row) => row.textContent.includes('high priority'))
        .map((row) => row.querySelector('a').textContent).sort()";
    assert_eq!(run(&client, script).await, serde_json::json!(URGENT));
    let chosen = run(&client, "return document.querySelector('[name=priority]').value").await;
    assert_eq!(chosen, "high");

    click(&client, "button", "Discard…").await;
    click(&client, "button", "Discard 6 messages").await;
    see(&client, "p", "Discarded 6 messages").await;
    assert_eq!(discarded(&inbox).await, URGENT);
    client.close().await.unwrap();
}
