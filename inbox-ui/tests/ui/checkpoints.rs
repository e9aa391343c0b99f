//! The checkpoints on the page of a group.

use std::time::Duration;

use axum::http::StatusCode;
use inbox_core::for_consumers::CheckpointTable;
use inbox_core::{Checkpoint, Checkpoints};

use crate::{billing, dead, get, park};

#[tokio::test]
async fn group_without_records_shows_its_checkpoints() {
    let inbox = billing();
    let router = crate::router(inbox.clone());
    let mut table = CheckpointTable::read(inbox.store(), inbox.group()).await.unwrap();
    let time = table.now() - Duration::from_mins(210);
    let mut old = Checkpoint::new("<b>reader", "z<script>\u{202e}", 2_000, time);
    for range in [0..1, 5..10, 20..30, 1_000..2_000] {
        old.finished.add(range);
    }
    old.add_unsurveyed(30..1_000, time);
    assert!(table.write(&old).await.unwrap());
    for partition in 0..50 {
        let mut closed = Checkpoint::new("0", partition.to_string(), 0, time - Duration::from_hours(1));
        closed.is_open = false;
        assert!(table.write(&closed).await.unwrap());
    }

    let page = get(&router, "/group?name=billing").await;
    assert_eq!(page.status, StatusCode::OK);
    for text in [
        "z&lt;script&gt;",
        "&lt;b&gt;reader",
        "1 earlier range</div><div>5 to 9<",
        "1,000 to 1,999",
        "unsurveyed: 30 to 999",
        r#"3 h ago</time><p class="quiet">open<"#,
        r#"4 h ago</time><p class="quiet">closed<"#,
        "1 newer or closed checkpoint.",
    ] {
        page.assert_shows(text);
    }
    assert!(!page.body.contains('\u{202e}'), "{}", page.body);
    assert_eq!(get(&router, "/group?name=other").await.status, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn unreadable_checkpoints_leave_the_page_usable() {
    let inbox = billing();
    let (store, group) = (inbox.store(), inbox.group());
    park(&inbox, &dead(&inbox, "order-17", "declined")).await;
    let router = crate::router(inbox.clone());
    assert!(!get(&router, "/group?name=billing").await.body.contains("Checkpoints"));

    let rows = store.read_checkpoints(group, "").await.unwrap();
    let damage = rows.swap("state/log/damaged", Some("{}"));
    assert!(store.swap_checkpoint(group, damage).await.unwrap());
    let page = get(&router, "/group?name=billing").await;
    assert_eq!(page.status, StatusCode::OK);
    page.assert_shows("order-17");
    page.assert_shows("They cannot be read: ");
}
