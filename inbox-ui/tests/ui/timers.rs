//! The page of timers and schedules.

use std::time::Duration;

use axum::http::StatusCode;
use inbox_core::operators::TimerRequest;
use inbox_core::{Timer, Transactions};
use inbox_ui::Ui;

use crate::forms::press;
use crate::{billing, get, post};

#[tokio::test]
async fn timer_is_found_by_its_name_and_needs_two_clicks() {
    let inbox = billing();
    let mut tx = inbox.store().begin().await.unwrap();
    for (name, hours) in [("later", 9), ("soon&\"", 2), ("<b>", 5)] {
        let timer = Timer::new(name, "").unwrap().id(name).subject("remind");
        let timer = timer.after(Duration::from_secs(hours * 3_600 + 60));
        inbox.set_timer(&mut tx, timer).await.unwrap();
    }
    inbox.store().commit(tx).await.unwrap();
    let router = inbox_ui::router(inbox.clone());
    assert!(!get(&router, "/groups").await.body.contains("inbox-timers"));
    let group = get(&router, "/group?name=billing").await;
    group.assert_shows(r#"href="timers?group=billing""#);

    let list = get(&router, "/timers?group=billing").await;
    let places = ["<b>soon&amp;&quot;</b>", "in 2 h", "<b>&lt;b&gt;</b>", "<b>later</b>"];
    assert!(places.map(|text| list.body.find(text).unwrap()).is_sorted());
    let request = async || inbox.find_timer("soon&\"").await.unwrap().unwrap().request;
    for (label, expected) in [
        ("Cancel the timer", TimerRequest::Cancel),
        ("Run now", TimerRequest::Run),
    ] {
        let question = press(&router, &list, &format!("{label}…"), &[]).await;
        assert_ne!(request().await, Some(expected));
        let answer = press(&router, &question, label, &[]).await;
        answer.assert_shows(&format!("Requested: {label}"));
        assert_eq!(request().await, Some(expected));
    }

    let unknown = post(&router, "/request-timer", "group=billing&name=other&request=run").await;
    assert_eq!(unknown.status, StatusCode::NOT_FOUND);
    let read_only = Ui::new(inbox).read_only().router();
    assert!(!get(&read_only, "/timers?group=billing").await.body.contains("Run now…"));
    let refused = post(&read_only, "/request-timer", "group=billing&name=later&request=run").await;
    assert_eq!(refused.status, StatusCode::FORBIDDEN);
}
