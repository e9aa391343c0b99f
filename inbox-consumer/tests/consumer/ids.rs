//! Where ids come from. They are stored, so these derivations must never change.

use std::time::{Duration, SystemTime};

use inbox_consumer::{Broker, Consumer, Fetched, IdSource};
use inbox_core::{Inbox, Message, MessageId, PendingState, async_trait};
use inbox_test_support::warnings;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::store::{Setup, handle};
use crate::timers::MINUTE;

fn message(headers: &[(&str, &str)], payload: &str) -> Message {
    let mut message = IdSource::unidentified(payload);
    message.headers = headers.iter().copied().collect();
    message.origin = "orders/0/17".into();
    message
}

fn id(source: &IdSource, message: Message) -> Result<MessageId, String> {
    let fetched = source.identify(message, ());
    fetched
        .invalid
        .map_or(Ok(fetched.message.id), |error| Err(error.details()))
}

#[test]
fn cloud_event_has_one_id_in_every_binding_and_mode() {
    for event in [
        message(&[("ce_source", "/shop"), ("ce_id", "17")], ""),
        message(&[("Ce-Source", "/shop"), ("Ce-Id", "17")], r#"{"id":"other"}"#),
        message(&[("cloudEvents_source", "/shop"), ("cloudEvents_id", "17")], ""),
        message(&[("cloudEvents:source", "/shop"), ("cloudEvents:id", "17")], ""),
        message(
            &[],
            r#"{"specversion":"1.0","source":"\/shop","id":"17","data":{"id":"other"}}"#,
        ),
    ] {
        assert_eq!(
            id(&IdSource::cloud_events(), event),
            Ok(MessageId::from_parts(["/shop", "17"]).unwrap())
        );
    }
}

#[tokio::test]
async fn cloud_event_with_the_nil_uuid_keeps_its_id_and_warns() {
    for (text, expected) in [
        ("00000000-0000-0000-0000-000000000000", 1),
        ("00000000-0000-0000-0000-000000000001", 0),
    ] {
        let event = message(&[("ce_source", "/shop"), ("ce_id", text)], "");
        let released = MessageId::from_parts(["/shop", text]).unwrap();
        let identify = async { assert_eq!(id(&IdSource::cloud_events(), event), Ok(released)) };
        assert_eq!(warnings("code=cloud_event_nil_id", identify).await.len(), expected);
    }
}

#[test]
fn incomplete_cloud_event_says_what_is_missing() {
    for (event, reason) in [
        (message(&[("ce_id", "17")], ""), "no header ce_source"),
        (message(&[("ce_source", "/shop"), ("ce_id", " ")], ""), "blank"),
        (message(&[], "250"), "specversion"),
        (message(&[], r#"{"source":"web","id":"customer-1"}"#), "specversion"),
        (
            message(&[], r#"{"specversion":"1.0","source":"/shop","id":17}"#),
            "`id`",
        ),
        (message(&[], &"[".repeat(100_000)), "not JSON"),
    ] {
        let error = id(&IdSource::cloud_events(), event).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn position_includes_the_time_because_a_new_topic_repeats_offsets() {
    let mut message = message(&[], "");
    assert!(
        id(&IdSource::position(), message.clone())
            .unwrap_err()
            .contains("no timestamp")
    );
    message.published_at = Some(SystemTime::UNIX_EPOCH + Duration::from_millis(5));
    assert_eq!(
        id(&IdSource::position(), message),
        Ok(MessageId::from_parts(["orders/0/17", "5000000"]).unwrap())
    );
}

#[test]
fn binary_keys_stay_distinct_as_ordering_keys() {
    let key = |bytes: &[u8]| {
        let mut message = message(&[], "");
        message.headers.push(Message::KEY_HEADER, bytes);
        message.ordering_key().unwrap()
    };
    assert_eq!(key(b"customer-7"), "customer-7");
    assert_ne!(key(&[0xfe]), key(&[0xff]));
    assert!(!key(&[0, 0, 0, 7]).contains('\0'));
    assert_eq!(message(&[], "").ordering_key(), None);
}

#[test]
fn text_function_keeps_the_id_and_gives_logs_the_text() {
    let source = IdSource::from_text_fn(|message| String::from_utf8(message.payload.clone()));
    let read = source.identify(message(&[], "pay-17"), ()).message;
    assert_eq!(
        (read.id, &*read.original_id),
        (MessageId::new("pay-17").unwrap(), "pay-17")
    );
    assert!(
        id(&source, message(&[], " "))
            .unwrap_err()
            .contains("missing message id")
    );
}

#[test]
fn fallback_is_for_an_absent_id_and_not_for_a_malformed_one() {
    let source = IdSource::header("a")
        .or(IdSource::cloud_events())
        .or(IdSource::header("b"));
    let event = r#"{"specversion":"1.0","source":"/shop","id":"17"}"#;
    for (headers, payload, expected) in [
        (&[("a", "1"), ("b", "2")][..], event, MessageId::new("1")),
        (&[("b", "2")], event, MessageId::from_parts(["/shop", "17"])),
        (&[("a", ""), ("b", "2")], r#"{"id":"other"}"#, MessageId::new("2")),
    ] {
        assert_eq!(id(&source, message(headers, payload)), Ok(expected.unwrap()));
    }
    for (headers, payload, reason) in [
        (&[("a", "1"), ("a", "3"), ("b", "2")][..], "", "several headers"),
        (&[("ce_id", "17"), ("b", "2")], "", "no header ce_source"),
        (&[("b", "2")], &event[..30], "EOF while parsing"),
        (&[], "{}", "no header a"),
        (&[], "{}", "no header b"),
    ] {
        let error = id(&source, message(headers, payload)).unwrap_err();
        assert!(error.contains(reason), "{error}");
        assert_eq!(error.matches("only if no copy has run").count(), 1, "{error}");
    }
    assert!(!source.is_position() && source.or(IdSource::position()).is_position());
}

#[test]
fn failed_function_has_no_fallback_because_it_may_work_for_the_next_delivery() {
    let source = IdSource::from_fn(|_| Err("the registry is down")).or(IdSource::header("b"));
    let error = id(&source, message(&[("b", "2")], "")).unwrap_err();
    assert!(error.contains("the registry is down"), "{error}");
    assert!(error.contains("only if no copy has run"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn fallback_that_is_added_later_does_not_repeat_a_dead_letter() {
    for sources in [[false, true], [true, false]] {
        let setup = Setup::new();
        for has_fallback in sources {
            let mut source = IdSource::header("a");
            if has_fallback {
                source = source.or(IdSource::header("b"));
            }
            let mut delivery = message(&[("b", "17")], "order 17");
            delivery.published_at = Some(SystemTime::UNIX_EPOCH);
            let broker = Once(Mutex::new(Some(source.identify(delivery, ()))));
            let consumer = Consumer::new(broker, setup.inbox.clone());
            consumer.until(sleep(MINUTE)).run(handle).await.unwrap();
        }
        let operator = Inbox::new(setup.store().memory.clone(), "billing").unwrap();
        for dead in operator.list_pending(PendingState::Dead, None, 9).await.unwrap() {
            assert!(operator.retry_checked(dead.message.id).await.unwrap());
        }
        setup.consumer().run(handle).await.unwrap();
        assert_eq!(setup.store().effects(), ["order 17"]);
    }
}

/// Delivers one message.
struct Once(Mutex<Option<Fetched<()>>>);

#[async_trait]
impl Broker for Once {
    type Receipt = ();

    async fn fetch(&self, _: usize) -> inbox_core::Result<Vec<Fetched<()>>> {
        let Some(delivery) = self.0.lock().take() else {
            return std::future::pending().await;
        };
        Ok(vec![delivery])
    }

    async fn ack(&self, _: inbox_consumer::Committed<()>) -> inbox_core::Result<()> {
        Ok(())
    }

    async fn nack(&self, (): &(), _: Duration) -> inbox_core::Result<()> {
        panic!("the delivery is refused")
    }

    async fn extend(&self, (): &()) -> inbox_core::Result<()> {
        Ok(())
    }

    fn ack_deadline(&self) -> Option<Duration> {
        None
    }

    fn id_source(&self) -> Option<IdSource> {
        None
    }
}
