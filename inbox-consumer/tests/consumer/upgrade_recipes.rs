//! The recipes of the upgrade page. `MessageIds` and `Outbox::follow_up` of commit dff5c02e produced the expected ids
//! and the fingerprint. Never change them, because users have stored such ids.
//!
//! Each store's tests of released data also check the recipe for follow-ups, and those of Redis the one for `tag`.

use std::time::{Duration, UNIX_EPOCH};

use inbox_consumer::{IdSource, Outbox};
use inbox_core::{Inbox, MemoryInbox, Message, MessageId, Transactions};

use crate::recipes::{follow_up, jetstream_id, ordered, with_stream_name};

#[test]
fn page_shows_the_tested_recipes() {
    let page = include_str!("../../../docs/src/upgrading.md");
    let file = include_str!("../../../tests/released/data/recipes.rs");
    let recipes: Vec<&str> = file.split("pub(crate) ").skip(1).collect();
    assert_eq!(recipes.len(), 4);
    for recipe in recipes {
        assert!(page.contains(recipe.trim()), "{recipe}");
    }
}

fn jetstream_message_id(ids: &IdSource, headers: &[(&str, &str)]) -> Option<String> {
    let mut message = IdSource::unidentified("order-17");
    message.headers = headers.iter().copied().collect();
    message.origin = "ORDERS/5".into();
    message.published_at = Some(UNIX_EPOCH + Duration::from_nanos(123));
    let fetched = ids.identify(message, ());
    fetched.invalid.is_none().then(|| fetched.message.id.to_string())
}

/// Returns the recipe's id for a JetStream message with these headers.
fn recipe_id(headers: &[(&str, &str)], or_place: bool, has_stream_name: bool) -> Option<String> {
    let ids = IdSource::from_fn(move |message| jetstream_id(message, or_place, has_stream_name));
    jetstream_message_id(&ids, headers)
}

#[test]
fn jetstream_recipe_derives_the_released_ids_from_a_header() {
    for (header, plain, with_stream) in [
        (
            ("nats-msg-id", "order-17"),
            "6ac9ff07-422e-59d5-ac85-f27032b2c5c2",
            "32c5bced-3c02-5f60-a9bb-9ca052827935",
        ),
        (
            ("Nats-Msg-Id", "0190A6F2-7C00-7000-8000-00000000002A"),
            "0190a6f2-7c00-7000-8000-00000000002a",
            "fa97601c-c0f0-5cbb-aae2-63730f37ccb8",
        ),
    ] {
        for or_place in [false, true] {
            assert_eq!(recipe_id(&[header], or_place, false).unwrap(), plain);
            assert_eq!(recipe_id(&[header], or_place, true).unwrap(), with_stream);
        }
    }
}

#[test]
fn jetstream_recipe_derives_the_released_ids_from_a_place() {
    for (headers, expected) in [
        (&[][..], Some("131396c2-1c8b-5a89-bfdf-a1423a1ecb6e")),
        (
            &[("Inbox-Origin", "ORDERS/1/7")],
            Some("8232ae7d-aac0-5a3a-8f93-570d69921cb7"),
        ),
        (&[("Nats-Msg-Id", " ")], None),
        (&[("Nats-Msg-Id", "a"), ("Nats-Msg-Id", "b")], None),
    ] {
        for has_stream_name in [false, true] {
            assert_eq!(recipe_id(headers, true, has_stream_name).as_deref(), expected);
            assert_eq!(recipe_id(headers, false, has_stream_name), None);
        }
    }
}

#[test]
fn jetstream_recipe_derives_the_released_ids_from_a_function() {
    let read = |message: &Message| MessageId::from_bytes(&message.payload);
    let with_stream = IdSource::from_fn(move |message| with_stream_name(message, read(message)?));
    for (ids, expected) in [
        (IdSource::from_fn(read), "6ac9ff07-422e-59d5-ac85-f27032b2c5c2"),
        (with_stream, "2fb3d4c1-8e8c-5293-bfd3-8d690c7994ad"),
    ] {
        assert_eq!(jetstream_message_id(&ids, &[]).unwrap(), expected);
    }
}

#[tokio::test]
async fn ordered_follow_up_recipe_writes_the_released_records() {
    let plain = |text| MessageId::new(text).unwrap();
    let numbered = |number| MessageId::ordered(number, "order-17").unwrap();
    for (cause, first, expected) in [
        (plain("order-17"), 0, "03992168-d0ab-5ac7-9592-4f18e2dba1b2"),
        (numbered(17), 18, "d8059e27-be1a-5ce7-b13e-5d3fbbc32433"),
        (numbered(17), 17, "00000000-0011-82ab-a97f-46b3c9bfe53d"),
        (numbered(u64::MAX), 1 << 48, "ffffffff-ffff-8bc6-b11b-1b7ed6e2b5fd"),
        (
            plain("0190a6f2-7c00-7000-8000-00000000002a"),
            0,
            "0190a6f2-7c00-849f-b47c-e3837461902d",
        ),
        (
            plain("f190a6f2-7c00-7000-8000-00000000002a"),
            0,
            "800078c8-5379-81ab-a50b-319fd5a85f05",
        ),
    ] {
        let inbox = Inbox::new(MemoryInbox::new(), "billing").unwrap();
        let outbox = Outbox::new(&inbox).unwrap().ordered_ids_from(first);
        let cause = Message::new(cause, []);
        let invoice = ordered(follow_up(&outbox, &cause, "invoices", b"{}").unwrap(), &cause, first).unwrap();
        assert_eq!(invoice.message.original_id, expected);

        // The fingerprint covers the delay only if the id is marked as derived.
        let mut tx = inbox.store().begin().await.unwrap();
        outbox
            .send(&mut tx, invoice.delay(Duration::from_secs(60)))
            .await
            .unwrap();
        inbox.store().commit(tx).await.unwrap();
        let record = outbox.inbox().find(plain(expected)).await.unwrap().unwrap();
        assert_eq!(
            record.fingerprint.unwrap().to_string(),
            "656e71319c62d322b81b5e168e64bdd7"
        );
    }
}

#[tokio::test]
async fn ordered_outbox_derives_its_ids_from_the_plain_ones() {
    let outbox = || Outbox::new(&Inbox::new(MemoryInbox::new(), "billing").unwrap()).unwrap();
    let cause = Message::new(MessageId::ordered(17, "order-17").unwrap(), []);
    let [plain, ordered] =
        [outbox(), outbox().ordered_ids_from(0)].map(|out| out.follow_up_as(&cause, "a", []).message.id);
    assert_eq!(ordered, MessageId::ordered(17, plain.to_string()).unwrap());
}
