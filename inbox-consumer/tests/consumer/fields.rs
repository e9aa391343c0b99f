//! Routes by a field of the payload.

use inbox_consumer::{Route, Routes, TestKit};
use inbox_core::{BoxError, ErrorKind, Message, NewMessage, Timer, Transactions};
use inbox_test_support::events;
use tracing::Level;

use crate::store::{Setup, Tx};
use crate::timers::billing;

async fn note(tx: &mut Tx, (): (), _: &String, message: &Message) -> Result<(), BoxError> {
    let id = message.original_id.clone();
    tx.apply(|effects| effects.push(id));
    Ok(())
}

fn routes(field: &str, value: &str) -> Routes<Tx, String> {
    Routes::new(String::new()).on(Route::json_field(field, value), note)
}

#[tokio::test(start_paused = true)]
async fn route_matches_exactly_its_field_and_value() {
    for (field, value, payload, matches) in [
        ("type", "paid", r#" {"id": 1, "type" : "paid" }"#, true),
        ("type", "paid", "\u{feff}{\"type\":\"paid\"}", true),
        ("type", "a/é", r#"{"\u0074ype":"a\/\u00e9"}"#, true),
        ("type", "paid", r#"{"n":1e999,"cut":"\ud83d","type":"paid"}"#, true),
        ("type", "paid", r#"{"\ud83d":1,"type":"paid"}"#, true),
        ("/data/type", "paid", r#"{"data":{"\ud83d":1,"type":"paid"}}"#, true),
        ("a.b/c", "paid", r#"{"a.b/c":"paid"}"#, true),
        ("/a~1b/1/~01", "paid", r#"{"a/b":[0,{"~1":"paid"}]}"#, true),
        ("/0", "paid", r#"["paid"]"#, true),
        ("version", "2", r#"{"version": 2 }"#, true),
        ("live", "true", r#"{"live":true}"#, true),
        ("type", "paid", r#"{"type":"Paid","Type":"paid"}"#, false),
        ("type", "paid", r#"{"data":{"type":"paid"}}"#, false),
        ("type", "paid", r#"{"type":["paid"]}"#, false),
        ("/type/name", "paid", r#"{"type":"paid"}"#, false),
        ("type", "null", r#"{"type":null}"#, false),
        ("type", "paid", "paid", false),
        ("type", "", "", false),
    ] {
        let setup = Setup::new();
        setup.broker.publish("events", "1", payload);
        let routes = routes(field, value).ignore_unknown();
        let counts = setup.consumer().run_parallel(routes).await.unwrap();
        assert_eq!(
            (setup.store().effects().len(), counts.dead),
            (usize::from(matches), 0),
            "{payload}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn dead_letter_of_an_unknown_type_names_each_field_once() {
    let setup = Setup::new();
    setup.broker.publish("events", "1", r#"{"type":"refunded"}"#);
    let routes = routes("type", "paid")
        .ignore(Route::json_field("type", "viewed"))
        .ignore(Route::json_field("kind", "test"));
    setup.consumer().run_parallel(routes).await.unwrap();
    let error = setup.find("1").await.unwrap().error;
    assert!(
        error.contains(r#""events" and "refunded" in the field "type" and no value in the field "kind";"#),
        "{error}"
    );
}

#[tokio::test(start_paused = true)]
async fn broken_json_is_not_ignored_as_an_unknown_type() {
    let setup = Setup::new();
    setup.broker.publish("events", "1", r#"{"type":"paid","cen"#);
    setup.broker.publish("templates", "2", "{name}");
    let routes = routes("type", "paid").on("templates", note).ignore_unknown();
    setup.consumer().run_parallel(routes).await.unwrap();
    let error = setup.find("1").await.unwrap().error;
    assert!(error.contains("cut off"), "{error}");
    assert_eq!(setup.store().effects(), ["2"]);
}

#[tokio::test(start_paused = true)]
async fn second_route_for_one_value_is_refused() {
    let routes = routes("type", "paid").on(Route::json_field("/type", "paid"), note);
    let error = Setup::new().consumer().run_parallel(routes).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
}

#[tokio::test]
async fn route_that_takes_the_timers_of_a_later_one_warns_once() {
    const EVENT: &str = r#"{"type":"paid"}"#;
    let by_field = || Route::json_field("type", "paid");
    for (first, second, is_hidden) in [
        (by_field(), "receipt".into(), true),
        (Route::header("Type", "paid"), "receipt".into(), true),
        ("receipt".into(), by_field(), false),
        (by_field(), ">".into(), false),
        (by_field(), "events".into(), false),
    ] {
        let inbox = billing();
        let mut tx = inbox.store().begin().await.unwrap();
        for name in ["first", "second"] {
            let timer = Timer::new(name, EVENT).unwrap().id(name).header("Type", "paid");
            inbox.set_timer(&mut tx, timer.subject("receipt")).await.unwrap();
        }
        inbox.store().commit(tx).await.unwrap();
        let expected = is_hidden.then(|| [first.to_string(), second.to_string()]);
        let kit = TestKit::new(&inbox, Routes::new(String::new()).on(first, note).on(second, note));
        let event = NewMessage::new("event", EVENT).unwrap().header("Type", "paid");
        let run = async { assert_eq!(kit.deliver([event.subject("events")]).await.unwrap().processed, 3) };
        let warnings = events(Level::WARN, "code=route_shadowed", Box::pin(run)).await;
        let named: Vec<_> = warnings
            .iter()
            .map(|fields| ["route", "later_route"].map(|name| fields[name].clone()))
            .collect();
        assert_eq!(named, expected.as_slice());
    }
}
