//! The priorities, tenants and progress of jobs.

use std::time::Duration;

use axum::http::StatusCode;
use inbox_consumer::Consumer;
use inbox_core::{
    BoxError, Inbox, MemoryInbox, Message, NewMessage, PendingFilter, PendingState, Priority, Transactions,
};

use crate::forms::press;
use crate::{billing, get, post};

async fn enqueue(inbox: &Inbox<MemoryInbox>, jobs: impl IntoIterator<Item = NewMessage>) {
    let mut tx = inbox.store().begin().await.unwrap();
    for job in jobs {
        inbox.enqueue(&mut tx, job).await.unwrap();
    }
    inbox.store().commit(tx).await.unwrap();
}

/// Returns 600 jobs of four tenants. The urgent ones of `tenant-3` are [`URGENT`].
pub(crate) async fn six_hundred_jobs() -> Inbox<MemoryInbox> {
    let job = |number: u32| {
        let priority = match number % 50 {
            49 => Priority::High,
            0..10 => Priority::Low,
            _ => Priority::Normal,
        };
        let job = NewMessage::new(format!("job-{number}"), "").unwrap();
        job.priority(priority).fairness_key(format!("tenant-{}", number % 4))
    };
    let inbox = billing();
    enqueue(&inbox, (0..600).map(job)).await;
    inbox
}

pub(crate) const URGENT: [&str; 6] = ["job-199", "job-299", "job-399", "job-499", "job-599", "job-99"];

pub(crate) async fn discarded(inbox: &Inbox<MemoryInbox>) -> Vec<String> {
    let filter = PendingFilter::new().state(PendingState::Discarded);
    let messages = inbox.search(&filter, None, 1_000).await.unwrap();
    let mut ids: Vec<String> = messages.into_iter().map(|job| job.message.original_id).collect();
    ids.sort_unstable();
    ids
}

#[tokio::test(start_paused = true)]
async fn bulk_discard_changes_only_the_chosen_priority_and_tenant() {
    let inbox = six_hundred_jobs().await;
    let router = crate::router(inbox.clone());
    let all = get(&router, "/group?name=billing").await;
    press(&router, &all, "Filter", &[("priority", "high")])
        .await
        .assert_shows("12 matching messages");
    let page = press(
        &router,
        &all,
        "Filter",
        &[("priority", "high"), ("tenant", " tenant-3 ")],
    )
    .await;
    page.assert_shows("6 matching messages");
    assert_eq!(page.body.matches("high priority").count(), 6);

    let question = press(&router, &page, "Discard…", &[]).await;
    question.assert_shows("<dt>Priority</dt><dd>high</dd>");
    question.assert_shows("<dt>Tenant</dt>");
    press(&router, &question, "Discard 6 messages", &[]).await;
    assert_eq!(discarded(&inbox).await, URGENT);
}

#[tokio::test(start_paused = true)]
async fn unknown_priority_selects_nothing() {
    let inbox = six_hundred_jobs().await;
    let router = crate::router(inbox.clone());
    let page = get(&router, "/group?name=billing&priority=urgent").await;
    page.assert_shows("the priority must be");
    let form = "group=billing&all=matching&state=waiting&priority=urgent";
    assert_eq!(post(&router, "/discard", form).await.status, StatusCode::BAD_REQUEST);
    assert!(discarded(&inbox).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn list_and_page_show_progress_as_text() {
    let inbox = billing();
    enqueue(&inbox, [NewMessage::new("export", "").unwrap()]).await;
    let step = async |message: &Message| {
        message.step().report_progress("<b>3</b> of 40");
        std::future::pending::<Result<(), BoxError>>().await
    };
    let consumer = Consumer::from_store(inbox.clone()).prepare(step);
    let consumer = consumer.run(async |_, _, (): &()| Ok::<_, BoxError>(()));
    let look = async {
        tokio::time::sleep(Duration::from_secs(11)).await;
        let router = crate::router(inbox.clone());
        for path in ["/group?name=billing&state=running", "/message?group=billing&id=export"] {
            let page = get(&router, path).await;
            page.assert_shows("Progress: &lt;b&gt;3&lt;/b&gt; of 40");
        }
    };
    tokio::select! {
        ended = consumer => panic!("the consumer has ended: {ended:?}"),
        () = look => {}
    }
}
