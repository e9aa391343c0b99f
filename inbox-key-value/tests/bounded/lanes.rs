//! Lanes: their cost, and the hints of queues that span them.

use std::time::Duration;

use inbox_core::{
    ErrorKind, Inbox, InboxStore, LaneQuota, Lease, Message, MessageId, Pending, PendingMessage, PendingState, Take,
    Transactions, Update,
};
use inbox_key_value::{KeyValue, Scan};
use inbox_test_support::OneMessage;
use tokio::time::sleep;

use crate::{Billing, Database, HOUR, LIMITS, SECOND, Test, open};

/// Enqueues a message in `lane`. Its name is the id.
async fn add(inbox: &Billing, name: &str, lane: &str, key: Option<&str>) -> inbox_core::Result<()> {
    let message = Message::new(MessageId::new(name)?, "");
    let mut pending = PendingMessage::new(inbox.group().clone(), message, PendingState::Waiting);
    (pending.lane, pending.ordering_key) = (lane.into(), key.map(Into::into));
    let mut tx = inbox.store().begin().await?;
    let _ = inbox.store().enqueue(&mut tx, &pending, Duration::ZERO).await?;
    inbox.store().commit(tx).await
}

fn only(lane: &str) -> Take {
    Take::new(10, HOUR).per_key(10).lanes([LaneQuota::new(lane, 10)])
}

async fn take(inbox: &Billing, lane: &str) -> Test<Vec<Lease>> {
    let taken = inbox.store().take_batch(inbox.group(), &only(lane)).await?;
    Ok(taken.messages.iter().map(|taken| taken.message.lease()).collect())
}

#[tokio::test(start_paused = true)]
async fn take_and_lanes_read_little_of_closed_lanes() -> Test {
    let mut costs = Vec::new();
    for flood in [500, 5_000] {
        let inbox = open(Database::new(None)).await?;
        let store = inbox.store();
        for number in 0..flood {
            let key = (number % 2 == 0).then(|| number.to_string());
            add(
                &inbox,
                &format!("a{number}"),
                &format!("flood{}", number % 3),
                key.as_deref(),
            )
            .await?;
            add(&inbox, &format!("b{number}"), &format!("a{number:04}"), None).await?;
        }
        add(&inbox, "open", "", None).await?;
        sleep(SECOND).await;
        let cost = || {
            let state = store.database().state();
            (state.calls, state.scanned)
        };
        let before = cost();
        let taken = store.take_batch(inbox.group(), &only("")).await?;
        assert_eq!((taken.messages.len(), taken.has_named_lanes), (1, true));
        // As many as without named lanes.
        assert_eq!(cost().0 - before.0, 11);
        let last = format!("a{:04}", flood - 1);
        let lanes = store.lanes(inbox.group(), None, 4).await?;
        assert_eq!(lanes, ["flood2", "flood1", "flood0", &last]);
        costs.push(cost().1 - before.1);
    }
    assert!(costs.iter().all(|scanned| *scanned < 600), "{costs:?}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn message_enqueued_while_its_predecessor_leaves_is_found_in_its_own_lane() -> Test {
    for case in ["take", "discard", "settle"] {
        let inbox = open(Database::new(None)).await?;
        let (store, group) = (inbox.store(), inbox.group());
        add(&inbox, "first", "a", Some("key")).await?;
        let leases = if case == "settle" {
            take(&inbox, "a").await?
        } else {
            Vec::new()
        };
        // The predecessor's transaction has read the queue, but commits only after a dequeue has seen the new hint.
        store.database().state().delay_of_next_commit = Some(2 * SECOND);
        let leave = async {
            match case {
                "take" => store.finish_batch(group, &take(&inbox, "a").await?).await?,
                "discard" => assert!(store.discard(&inbox.key(MessageId::new("first")?)).await?),
                _ => store.finish_batch(group, &leases).await?,
            }
            Test::Ok(())
        };
        let enqueue = async {
            sleep(SECOND).await;
            add(&inbox, "second", "b", Some("key")).await?;
            assert_eq!(take(&inbox, "b").await?, [], "{case}");
            Test::Ok(())
        };
        tokio::try_join!(Box::pin(leave), Box::pin(enqueue))?;
        assert_eq!(take(&inbox, "b").await?.len(), 1, "{case}");
    }
    Ok(())
}

/// Version 0.1 wrote hints only in the default lane, also while it ran beside 0.2.0.
#[tokio::test(start_paused = true)]
async fn hint_in_the_default_lane_leads_to_a_successor_in_any_lane() -> Test {
    let inbox = open(Database::new(None)).await?;
    let (store, database) = (inbox.store(), inbox.store().database());
    add(&inbox, "first", "", Some("key")).await?;
    add(&inbox, "second", "high", Some("key")).await?;
    store.finish_batch(inbox.group(), &take(&inbox, "").await?).await?;

    let named_lanes = b"\x01billing\0o".to_vec()..b"\x01billing\0p".to_vec();
    let hints = database.scan(Scan::new(named_lanes, 100)).await?;
    let mut tx = database.begin().await?;
    let deletions = hints.into_iter().map(|(key, _)| (key, None));
    database.write(&mut tx, deletions.collect()).await?;
    database.commit(tx).await?;
    assert_eq!(take(&inbox, "high").await?, []);

    assert_eq!(take(&inbox, "").await?, []);
    assert_eq!(store.lanes(inbox.group(), None, 10).await?, ["high"]);
    assert_eq!(take(&inbox, "high").await?.len(), 1);
    Ok(())
}

/// Release 0.2.0 writes this field name too.
#[tokio::test]
async fn rows_store_their_state_as_status() -> Test {
    let inbox = open(Database::new(None)).await?;
    add(&inbox, "first", "", None).await?;
    let messages = b"\x01billing\0m".to_vec()..b"\x01billing\0n".to_vec();
    let parts = inbox.store().database().scan(Scan::new(messages, 1)).await?;
    let row = String::from_utf8(parts[0].1.clone())?;
    assert!(row.contains(r#""status":"#) && !row.contains(r#""state":"#), "{row}");
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn lane_that_all_its_keys_have_left_is_forgotten() -> Test {
    for limit in LIMITS {
        let inbox = open(Database::new(limit)).await?;
        let (store, group) = (inbox.store(), inbox.group());
        for number in 0..150 {
            add(&inbox, &number.to_string(), "old", Some(&number.to_string())).await?;
        }
        let mut leases = Vec::new();
        while leases.len() < 150 {
            leases.extend(take(&inbox, "old").await?);
        }
        let moves: Vec<Update> = leases
            .into_iter()
            .map(|lease| Update::release(lease).lane(""))
            .collect();
        assert_eq!(store.update_batch(group, &moves).await?, [true; 150]);
        assert!(store.lanes(group, None, 10).await?.is_empty());
        let taken = store.take_batch(group, &only("")).await?;
        assert!(!taken.messages.is_empty() && !taken.has_named_lanes);
        let state = store.database().state();
        assert_eq!((state.refusals, state.wasted), (0, 0));
    }
    Ok(())
}

#[tokio::test]
async fn longest_group_has_room_for_the_longest_lane_of_a_consumer() -> Test {
    let inbox = Inbox::new(open(Database::new(None)).await?.store().clone(), "g".repeat(255))?;
    let hash = "0".repeat(16);
    add(&inbox, "a", &format!("high/r{hash}/{}/{hash}", hash.repeat(4)), None).await?;
    let error = add(&inbox, "b", &"l".repeat(255), None).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    Ok(())
}

#[tokio::test]
async fn outcome_without_a_record_leaves_no_answer() -> Test {
    let inbox = open(Database::new(None)).await?;
    let (store, key) = (inbox.store(), inbox.key(MessageId::new("unknown")?));
    let mut tx = store.begin().await?;
    store.write_outcome(&mut tx, &key, b"canceled").await?;
    store.commit(tx).await?;
    assert_eq!(store.find_answer(&key).await?, None);
    Ok(())
}
