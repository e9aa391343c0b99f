//! The recipes of the upgrade page. Each store's tests of released data also check the one for follow-ups.

use std::time::{Duration, UNIX_EPOCH};

use inbox_consumer::{IdSource, Outbox};
use inbox_core::{Inbox, MemoryInbox, Message, MessageId};

use crate::recipes::jetstream_id;

#[test]
fn page_shows_the_tested_recipes() {
    let page = include_str!("../../../docs/src/upgrading.md");
    let file = include_str!("../../../tests/released/data/recipes.rs");
    let recipes: Vec<&str> = file.split("pub(crate) ").skip(1).collect();
    assert_eq!(recipes.len(), 2);
    for recipe in recipes {
        assert!(page.contains(recipe.trim()), "{recipe}");
    }
}

#[test]
fn jetstream_recipe_derives_the_released_ids() {
    let id = |or_place, with_stream_name, headers: &[(&str, &str)]| {
        let mut message = IdSource::unidentified("{}");
        message.headers = headers.iter().copied().collect();
        message.origin = "ORDERS/5".into();
        message.published_at = Some(UNIX_EPOCH + Duration::from_nanos(123));
        let ids = IdSource::from_fn(move |message| jetstream_id(message, or_place, with_stream_name));
        let fetched = ids.identify(message, ());
        fetched.invalid.is_none().then_some(fetched.message.id)
    };
    let parts = |parts: [&str; 2]| Some(MessageId::from_parts(parts).unwrap());
    let (with_id, copy) = ([("nats-msg-id", "order-17")], [("Inbox-Origin", "ORDERS/1/7")]);
    assert_eq!(id(false, false, &[]), None);
    assert_eq!(id(true, false, &with_id), Some(MessageId::new("order-17").unwrap()));
    assert_eq!(id(false, true, &with_id), parts(["ORDERS", "order-17"]));
    assert_eq!(id(true, true, &[]), parts(["jetstream", "ORDERS/5/123"]));
    assert_eq!(id(true, false, &copy), parts(["jetstream", "ORDERS/1/7"]));
}

#[tokio::test]
async fn ordered_outbox_derives_its_ids_as_the_page_says() {
    let outbox = || Outbox::new(&Inbox::new(MemoryInbox::new(), "billing").unwrap()).unwrap();
    let cause = Message::new(MessageId::ordered(17, "order-17").unwrap(), []);
    let [plain, ordered] =
        [outbox(), outbox().ordered_ids_from(0)].map(|out| out.follow_up_as(&cause, "a", []).message.id);
    assert_eq!(ordered, MessageId::ordered(17, plain.to_string()).unwrap());
}
