//! Finding messages.

use inbox::{PendingState, input};

use crate::on_each_store;
use crate::store::{Store, dead, failed};

on_each_store! { all_commands_take_the_filter, blocked_key_names_its_first_message }

fn all_commands_take_the_filter(store: &Store) {
    let (mut small, mut large) = (dead("small", "timeout"), dead("large", "timeout again"));
    small.message.payload = "Müller's 100%".into();
    small.ordering_key = Some("customer-7".into());
    large.message.payload = [&vec![255; 20_000][..], b"A-1042"].concat();
    large.message.subject = "orders.paid".into();
    store.park("billing", vec![small, large]);
    for (filter, expected) in [
        ("--text a-1042", "large"),
        ("--text \"MÜLLER's\" --since 1h", "small"),
        ("--text %", "small"),
        ("--subject orders.paid", "large"),
        ("--ordering-key customer-7", "small"),
        ("--error-group timeout", "small"),
        ("--until 1h", ""),
    ] {
        assert_eq!(store.listed(filter), expected, "{filter}");
    }
    for command in [
        "count",
        "list --by-error",
        "retry --dry-run",
        "discard --yes",
        "restore",
    ] {
        let json = store.shell(&format!("pending {command} --text a-1042 --json")).json();
        assert!(json.len() == 1 && json[0]["count"] == 1, "{command}: {json:?}");
    }
    let exported = store.shell("pending export --text a-1042").json();
    assert_eq!(exported.len(), 1);
    assert_eq!(exported[0]["payload"]["base64"].as_str().unwrap().len(), 26_676);
}

fn blocked_key_names_its_first_message(store: &Store) {
    let queue = ["first", "second", "third"].map(|id| {
        let mut message = failed(id, PendingState::Waiting, "");
        message.ordering_key = Some("customer-7".into());
        message
    });
    store.park("billing", queue.into());
    let text = store.shell("pending list --blocked").success();
    let row: Vec<&str> = text.lines().nth(1).unwrap().split_whitespace().collect();
    assert_eq!(row[..3], ["customer-7", "2", "first"]);
    let text = store.shell("show third").success();
    assert!(
        text.contains("the earlier message first") && text.contains("blocks 2 messages"),
        "{text}"
    );
    assert!(!text.contains("try now"), "{text}");
    store.shell("discard first").success();
    assert_eq!(store.listed("--blocked"), "second");
}

#[test]
fn errors_that_are_left_out_are_mentioned() {
    let store = Store::sqlite();
    let mailbox = |name| dead(name, &format!("mailbox {name}@example.com: service unavailable"));
    store.park(
        "mail",
        vec![dead("a", "template is missing"), mailbox("sales"), mailbox("info")],
    );
    let ran = store.shell("pending list --by-error --limit 1");
    assert!(
        ran.stdout.contains("\n2 ") && ran.stdout.contains("mailbox *: service"),
        "{ran:?}"
    );
    assert_eq!(
        ran.stderr,
        "inbox: not shown: 1 message with other errors; use --limit\n"
    );
}

#[test]
fn pasted_ids_are_found_and_the_exact_text_wins() {
    let store = Store::sqlite();
    let uuid = "e519b160-7c2d-400e-b105-586b05b70328";
    store.park("billing", vec![dead(uuid, "x"), dead("a", "x")]);
    for pasted in [format!("{{{uuid}}}"), format!(" {uuid}\r"), uuid.replace('-', "")] {
        assert_eq!(store.run(["show", &pasted, "--json"]).json()[0]["id"], uuid);
        store.run(["retry", &pasted, "--no-wait"]).success();
    }
    store.process("mail", &["a "]);
    store.run(["discard", "a "]).fails(3, "mail has already processed");
    store.process("mail", &["b"]);
    store.run(["forget", "'b'"]).fails(3, "no message has exactly the id");
    store.run(["show", "b"]).success();
}

#[test]
fn http_keys_are_found() {
    let store = Store::sqlite();
    let ids = [("/webhooks", None), ("/orders", Some("shop-7"))];
    let ids = ids.map(|(path, caller)| input::http_id("POST", path, caller, "event-1").unwrap().to_string());
    store.process("api", &[&ids[0], &ids[1]]);
    store.shell("show event-1").fails(3, "as in 'POST /webhooks event-1'");
    for (typed, id) in ["POST /webhooks event-1", r#"post /orders?a=b "event-1" shop-7"#]
        .into_iter()
        .zip(ids)
    {
        assert_eq!(store.run(["show", typed, "--json"]).json()[0]["id"], id);
    }
}

#[test]
fn cloud_event_is_found_by_what_its_producer_knows() {
    let store = Store::sqlite();
    let id = |source, id| inbox::MessageId::from_parts([source, id]).unwrap();
    let event = |source, name| {
        let mut message = dead(name, "refused");
        message.message.id = id(source, name);
        message
    };
    let processed = id("/shop", "pay-17").to_string();
    store.process("billing", &[&processed]);
    let events = [("/shop", "pay-18"), ("/shop", "pay-19"), ("/till", "pay-19")];
    store.park("billing", events.map(|(source, name)| event(source, name)).into());

    let text = store.run(["show", "/shop pay-17"]).success();
    assert!(
        text.starts_with("billing: processed at") && text.contains(&processed),
        "{text}"
    );
    store.run(["show", "pay-17"]).fails(3, "its source and its id");
    assert!(store.run(["show", "pay-18"]).success().contains("dead letter"));
    let other = id("/till", "pay-19").to_string();
    store.run(["discard", "pay-19"]).fails(2, &other);
    store.run(["discard", "pay-18", "/till pay-19"]).success();
    assert_eq!(store.listed("--dead"), "pay-19");
}
