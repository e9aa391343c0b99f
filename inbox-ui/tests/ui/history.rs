//! What the message page says about how a message ended, why it failed, and what it waits for.

use inbox_core::for_consumers::queue::{Lane, Notes, Owner};
use inbox_core::for_consumers::record_resolution;
use inbox_core::{MessageId, PendingState, Priority, Resolution};

use crate::{billing, dead, get, park, router};

fn failed_twice() -> Notes {
    let mut notes = Notes::default();
    notes.add_failure(1, "HTTP <503>");
    notes.add_failure(2, "timeout");
    notes
}

#[tokio::test]
async fn page_says_how_a_message_ended() {
    for (resolution, heading) in [
        (Resolution::Processed, "Processed"),
        (Resolution::Ignored, "Ignored"),
        (Resolution::Canceled, "Canceled"),
        (Resolution::FailureHandled(failed_twice().failures), "Failure handled"),
    ] {
        let (inbox, id) = (billing(), MessageId::new("order-17").unwrap());
        for inbox in [&inbox, &inbox.for_group("mail").unwrap()] {
            let record = async |tx: &mut _| record_resolution(inbox, tx, id, &resolution).await;
            let _ = inbox.process(id, record).await.unwrap();
        }
        let router = router(inbox);
        let page = get(&router, "/message?group=billing&id=order-17").await;
        page.assert_shows(&format!("<h2>{heading}</h2>"));
        assert_eq!(page.body.contains("HTTP &lt;503&gt;"), heading == "Failure handled");
        let results = get(&router, "/search?id=order-17").await;
        results.assert_shows(&format!("</a> {} ", heading.to_lowercase()));
    }
}

#[tokio::test]
async fn page_says_why_a_message_failed_and_what_it_waits_for() {
    let (mut throttled, mut skipped) = (Lane::of(Priority::High), Lane::of(Priority::High));
    throttled.owner = Owner::route("mails");
    skipped.skip(&Lane::signature(["mails"]));
    for (lane, reason) in [(throttled, "a limit"), (skipped, "a consumer that can run it")] {
        let inbox = billing();
        let mut notes = failed_twice();
        notes.source = Some("topic orders".into());
        let mut message = dead(&inbox, "order-17", "timeout");
        (message.state, message.lane, message.notes) = (PendingState::Waiting, lane.to_string(), notes.to_json());
        park(&inbox, &message).await;

        let router = router(inbox);
        let page = get(&router, "/message?group=billing&id=order-17").await;
        page.assert_shows(&format!("<h2>Waiting for {reason}</h2>"));
        for text in [
            "Attempt 1 ",
            "HTTP &lt;503&gt;",
            "Attempt 2 ",
            "<dd>high</dd>",
            "<dd>topic orders</dd>",
        ] {
            page.assert_shows(text);
        }
        let list = get(&router, "/group?name=billing&state=waiting").await;
        list.assert_shows(&format!("waits for {reason}"));
    }
}
