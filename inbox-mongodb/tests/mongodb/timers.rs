//! Timers in a session of the application.

use inbox_core::{Cancellation, Timer};

use crate::place::Place;

#[tokio::test]
async fn timers_follow_the_callers_transaction() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let mut session = place.database.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    inbox
        .set_timer(&mut session, Timer::new("a", "").unwrap().id("a"))
        .await
        .unwrap();
    session.commit_transaction().await.unwrap();
    for commits in [false, true] {
        session.start_transaction().await.unwrap();
        assert_eq!(
            inbox.cancel_timer(&mut session, "a").await.unwrap(),
            Cancellation::Cancelled
        );
        if commits {
            session.commit_transaction().await.unwrap();
        } else {
            session.abort_transaction().await.unwrap();
        }
        assert_eq!(inbox.find_timer("a").await.unwrap().is_none(), commits);
    }
}
