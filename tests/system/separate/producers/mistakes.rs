//! A consumer that looks in the wrong place says what the messages have instead.

use inbox::{BoxError, IdSource, Json, Route, Routes};

use crate::recipes::{self, Tx};
use crate::replay::Replay;

#[derive(serde::Deserialize)]
struct Event {
    event: String,
}

async fn note(tx: &mut Tx, Json(event): Json<Event>) -> Result<(), BoxError> {
    tx.apply(|effects| effects.push(event.event));
    Ok(())
}

#[test]
fn messages_without_a_readable_type_become_dead_letters() {
    let field = |name| Route::json_field(name, "paid");
    let header = |name| Route::header(name, "paid");
    for (capture, recipe, route, found) in [
        ("confluent-json", recipes::confluent_json(), field("type"), "not UTF-8"),
        ("masstransit", recipes::masstransit(), field("messageType"), "sentTime"),
        ("debezium-cdc", recipes::debezium_changes(), field("op"), "schema"),
        ("spring-kafka", recipes::spring(), header("__typeid__"), "__TypeId__"),
        ("nest-amqp", recipes::nest(), Route::cloud_event("paid"), "pattern"),
    ] {
        let routes = Routes::new(()).on("timer", note).on(route, note).ignore_unknown();
        let mut replay = Replay::new(capture, recipe.ids, routes);
        replay.ignores_payloads = recipe.ignores_payloads;
        let seen = replay.run();
        assert!(seen.effects.is_empty(), "{seen:?}");
        let is_untyped = |error: &String| error.contains("cannot read the type");
        assert!(seen.dead_letters.iter().all(is_untyped), "{capture}: {seen:?}");
        let says_why = |error: &String| error.contains(found);
        assert!(seen.dead_letters.iter().any(says_why), "{capture}: {seen:?}");
    }
}

#[test]
fn other_types_are_ignored() {
    let with = |route| {
        Routes::new(())
            .on(Route::header("absent", "sent"), note)
            .on(route, note)
    };
    for (capture, recipe, routes) in [
        ("nest-amqp", recipes::nest(), with(Route::json_field("pattern", "sent"))),
        ("celery", recipes::celery(), with(Route::header("task", "sent"))),
        ("spring-ce", recipes::cloud_events(), with(Route::cloud_event("sent"))),
        ("cap", recipes::cap(), Routes::new(()).on("orders.sent", note)),
    ] {
        let seen = Replay::new(capture, recipe.ids, routes.ignore_unknown()).run();
        assert!(seen.effects.is_empty() && seen.dead_letters.is_empty(), "{seen:?}");
    }
}

#[test]
fn the_error_for_an_envelope_says_what_it_has_at_its_top() {
    for (capture, recipe, top) in [
        ("debezium-outbox", recipes::debezium_outbox(), r#""payload", "schema""#),
        ("nest-amqp", recipes::nest(), r#"has the fields "data", "pattern""#),
        ("masstransit", recipes::masstransit(), r#""message", "messageId""#),
        ("celery", recipes::celery(), "has an array of length 3"),
    ] {
        let seen = Replay::new(capture, recipe.ids, Routes::new(()).on(">", note)).run();
        assert_eq!(seen.dead_letters.len(), 3, "{seen:?}");
        assert!(seen.dead_letters.iter().all(|error| error.contains(top)), "{seen:?}");
    }
}

#[test]
fn a_missing_id_on_jetstream_names_the_option_and_the_headers() {
    let ids = IdSource::header("Event-Id");
    let seen = Replay::new("nats-outbox", Some(ids), recipes::nats_outbox().routes()).run();
    for words in [
        "`.ids(..)`",
        r#""Producers" in the guide"#,
        r#"the headers "Nats-Msg-Id""#,
    ] {
        assert!(seen.dead_letters[0].contains(words), "{seen:?}");
    }
}

#[test]
fn changed_rows_that_share_the_id_of_a_cloud_event_are_noticed() {
    let routes = recipes::debezium_cloud_events().routes();
    let seen = Replay::new("debezium-ce", Some(IdSource::cloud_events()), routes).run();
    assert_eq!(seen.effects.len(), 5);
    assert!(seen.reused_ids() > 0, "{seen:?}");
}
