//! Operators name a message with an ordered id as its producer does.

use inbox::MessageId;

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
        store.shell("forget order-17").fails(1, "still needs work");
        store.shell("pending discard order-17").success();
        store.shell("forget order-17").success();
        store.shell("show order-17").fails(3, "orders its ids");
    }
}
