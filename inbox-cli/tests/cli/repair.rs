//! Correcting payloads.

use std::fs;

use serde_json::json;

use crate::on_each_store;
use crate::store::{Store, dead};

on_each_store! { repair_keeps_the_original }

fn repair_keeps_the_original(store: &Store) {
    let mut message = dead("a", "x");
    message.message.payload = vec![0, 255];
    store.park("billing", vec![message]);
    for (payload, source) in [("{}", "new"), ("second", "- < new")] {
        fs::write(store.path("new"), payload).unwrap();
        let repaired = store.shell(&format!("pending repair a --no-wait --payload {source}"));
        assert_eq!(repaired.success(), "billing: 1 message repaired\n");
    }
    let exported = &store.shell("pending export a").json()[0];
    assert_eq!(
        json!(["state", "payload", "original_payload", "headers"].map(|field| &exported[field])),
        json!(["waiting", "second", {"base64": "AP8="}, [["Nats-Msg-Id", "a"]]])
    );
    store.shell("show a --original-payload > original").success();
    assert_eq!(fs::read(store.path("original")).unwrap(), [0, 255]);
}

#[test]
fn slips_change_nothing() {
    let store = Store::sqlite();
    store.park("billing", vec![dead("a", "x")]);
    store.process("billing", &["done"]);
    let repair = |arguments: &str, payload: &str| {
        fs::write(store.path("new"), payload).unwrap();
        store.shell(&format!("pending repair {arguments} --payload new"))
    };
    repair("a", "").fails(2, "is empty");
    repair("a", "{\n\"a\": 1,}").fails(2, "line 2");
    repair("a", &"[".repeat(100_000)).fails(2, "the limit is 100 levels");
    repair("done", "{}").fails(3, "has already processed");
    repair("a --dry-run", "{}").success();
    store.shell("pending repair a --payload /dev/zero").fails(2, "too long");
    assert_eq!(store.listed("--dead"), "a");
}
