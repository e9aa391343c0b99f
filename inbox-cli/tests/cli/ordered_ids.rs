//! Operators name a message with an ordered id as its producer does.

use inbox::sqlite::SqliteInbox;
use inbox::{BoxError, Consumer, IdSource, Inbox, MemoryBroker, MessageId};

use crate::page::Page;
use crate::store::{Store, dead};

fn ordered() -> MessageId {
    MessageId::ordered(17, "order-17").unwrap()
}

#[test]
fn message_is_found_in_groups_with_either_kind_of_id() {
    let store = Store::sqlite();
    store.process("billing", &[&ordered().to_string()]);
    assert!(store.shell("show order-17").success().contains("billing"));
    store.process("shipping", &["order-17"]);
    let shown = store.shell("show order-17").success();
    assert!(shown.contains("billing") && shown.contains("shipping"), "{shown}");

    store.shell("forget order-17").fails(2, "several groups");
    store.shell("forget order-17 --group billing").success();
    assert!(!store.shell("show order-17").success().contains("billing"));
}

#[test]
fn second_record_of_a_switch_hides_no_dead_letter_and_is_forgotten_too() {
    let unordered = MessageId::new("order-17").unwrap();
    for (own, second) in [(ordered(), unordered), (unordered, ordered())] {
        let store = Store::sqlite();
        let mut letter = dead("order-17", "no such customer");
        letter.message.id = own;
        store.park("billing", vec![letter]);
        store.process("billing", &[&second.to_string()]);

        assert!(store.shell("show order-17").success().contains("no such customer"));
        let page = Page::serve(&store, &[]).ask("GET /message?group=billing&id=order-17", "");
        assert!(page.contains("no such customer"), "{page}");
        store.shell("forget order-17").fails(1, "is still pending");
        store.shell("pending discard order-17").success();
        store.shell("forget order-17").success();
        store.shell("show order-17").fails(3, "orders its ids");
    }
}

#[tokio::test]
async fn forget_says_that_a_second_record_may_remain() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("inbox.db");
    let inbox = Inbox::new(SqliteInbox::open(&file).await.unwrap(), "billing").unwrap();
    inbox.setup().await.unwrap();
    let broker = MemoryBroker::new().ids(IdSource::header("Message-Id").ordered().switching_at(0));
    broker.publish("orders", "order-17", "250");
    let consumer = Consumer::new(broker.clone(), inbox).until(async move { broker.drained().await });
    Box::pin(consumer.run(async |_, _| Ok::<_, BoxError>(())))
        .await
        .unwrap();

    let store = format!("sqlite:{}", file.display());
    let mut forget = crate::store::inbox(["forget", &ordered().to_string(), "--store", &store]);
    let output = forget.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("second record"));
}
