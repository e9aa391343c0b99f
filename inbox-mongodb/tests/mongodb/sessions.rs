//! Claims and enqueues in the caller's own session.

use inbox_core::{EnqueueIn, Enqueued, ErrorKind, Inbox, InboxStore, NewMessage, Upkeep};
use inbox_mongodb::mongodb::bson::doc;
use inbox_mongodb::{MongoInbox, driver_error, mongodb};

use crate::place::{Place, assert_says, id, open, process};

fn message(name: &str) -> NewMessage {
    NewMessage::new(name, "").unwrap()
}

#[tokio::test]
async fn claims_and_enqueues_end_with_the_transaction() {
    for place in [Place::new().await, Place::in_cluster().await] {
        let inbox = place.inbox().await;
        let _ = process(&inbox, "old").await.unwrap();
        let mut session = place.database.client().start_session().await.unwrap();
        for commits in [false, true] {
            session.start_transaction().await.unwrap();
            assert!(inbox.try_claim(&mut session, id("a")).await.unwrap().is_new());
            let batch = ["a", "b", "old"].map(|name| id(name).into());
            let claims = inbox.try_claim_batch(&mut session, &batch).await.unwrap();
            let duplicates: Vec<bool> = claims.into_iter().map(|claim| claim.unwrap().is_duplicate()).collect();
            assert_eq!(duplicates, [true, false, true]);
            for expected in [Enqueued::New, Enqueued::Duplicate] {
                assert_eq!(inbox.enqueue(&mut session, message("c")).await.unwrap(), expected);
            }
            let effects = place.collection("effects");
            effects.insert_one(doc! {}).session(&mut session).await.unwrap();
            if commits {
                session.commit_transaction().await.unwrap();
            } else {
                session.abort_transaction().await.unwrap();
            }
            assert_eq!(place.counts().await, if commits { (4, 2) } else { (1, 1) });
            assert_eq!(inbox.count_pending().await.unwrap().waiting, u64::from(commits));
        }
    }
}

#[tokio::test]
async fn outcome_is_written_with_the_transaction_and_only_to_a_record() {
    for place in [Place::new().await, Place::in_cluster().await] {
        let inbox = place.inbox().await;
        let store = inbox.store();
        let _ = process(&inbox, "old").await.unwrap();
        let [old, unknown] = ["old", "unknown"].map(|name| inbox.key(id(name)));
        let mut session = place.database.client().start_session().await.unwrap();
        session.start_transaction().await.unwrap();
        for key in [&unknown, &old] {
            store.write_outcome_in(&mut session, key, b"canceled").await.unwrap();
        }
        assert_eq!(store.find_answer(&old).await.unwrap(), None);
        session.commit_transaction().await.unwrap();
        assert_eq!(store.find_answer(&old).await.unwrap().unwrap(), b"canceled");
        assert_eq!(place.counts().await, (1, 1));
    }
}

#[tokio::test]
async fn session_without_a_running_transaction_is_refused() {
    let place = Place::new().await;
    let inbox = place.inbox().await;
    let mut session = place.database.client().start_session().await.unwrap();
    for state in ["new", "committed", "aborted"] {
        if state != "new" {
            session.start_transaction().await.unwrap();
            place
                .collection("effects")
                .find_one(doc! {})
                .session(&mut session)
                .await
                .unwrap();
        }
        match state {
            "committed" => session.commit_transaction().await.unwrap(),
            "aborted" => session.abort_transaction().await.unwrap(),
            _ => {}
        }
        assert_says(
            inbox.try_claim(&mut session, id("a")).await.unwrap_err(),
            &["start_transaction"],
        );
        assert_says(
            inbox.enqueue(&mut session, message("a")).await.unwrap_err(),
            &["start_transaction"],
        );
    }
    assert_eq!(place.counts().await, (0, 0));
}

#[tokio::test]
async fn claim_of_a_message_in_flight_is_a_conflict() {
    let place = Place::new().await;
    let (inbox, client) = (place.inbox().await, place.database.client());
    let (mut one, mut other) = (
        client.start_session().await.unwrap(),
        client.start_session().await.unwrap(),
    );
    one.start_transaction().await.unwrap();
    other.start_transaction().await.unwrap();
    assert!(inbox.try_claim(&mut one, id("a")).await.unwrap().is_new());
    assert_eq!(
        inbox.try_claim(&mut other, id("a")).await.unwrap_err().kind(),
        ErrorKind::Conflict
    );
}

#[tokio::test]
async fn drivers_loop_runs_again_after_a_conflict_and_returns_other_errors() {
    let place = Place::new().await;
    let (inbox, client) = (place.inbox().await, place.database.client());
    let (mut session, mut other) = (
        client.start_session().await.unwrap(),
        client.start_session().await.unwrap(),
    );
    for name in ["claimed", "enqueued"] {
        other.start_transaction().await.unwrap();
        assert!(inbox.try_claim(&mut other, id(name)).await.unwrap().is_new());
        let mut runs = 0;
        let work = session.start_transaction().and_run2(async |session| {
            runs += 1;
            let answer = match name {
                "claimed" => inbox.try_claim(session, id(name)).await.map(drop),
                _ => inbox.enqueue(session, message(name)).await.map(drop),
            };
            if let Err(error) = &answer {
                assert!(error.downcast_ref::<mongodb::error::ErrorKind>().is_some());
                assert!(!format!("{error:#} {error:?}").contains("clusterTime"));
                other.abort_transaction().await?;
            }
            answer.map_err(driver_error)
        });
        Box::pin(work).await.unwrap();
        assert_eq!(runs, 2, "{name}");
    }
    assert_eq!(place.counts().await.0, 2);

    let refused = driver_error(inbox.enqueue(&mut session, message("a")).await.unwrap_err());
    let kind = refused.get_custom().map(inbox_core::Error::kind);
    assert_eq!((kind, refused.labels().len()), (Some(ErrorKind::TransactionEnded), 0));
}

#[tokio::test]
async fn client_with_a_weak_write_concern_cannot_claim_in_its_sessions() {
    let place = Place::new().await;
    place.inbox().await;
    let weak = open(&format!("{}?w=1", place.url)).await;
    let inbox = Inbox::new(MongoInbox::new(weak.clone()), "billing").unwrap();
    let mut session = weak.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let error = inbox.try_claim(&mut session, id("a")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert_says(error, &["w=1", "w=majority"]);
    assert_says(inbox.store().check().await.unwrap(), &["warning", "w=1", "w=majority"]);
}
