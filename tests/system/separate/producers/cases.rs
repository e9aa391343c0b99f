//! Replays each capture with the guide's recipe, and with the default options.

use std::thread;

use self::ByDefault::{DeadLetters, Repeats, ReusesIds, Right};
use crate::PAGE;
use crate::captures::CAPTURES;
use crate::recipes::{self, Recipe};
use crate::replay::Replay;

/// The capture, its recipe, the effects of its events, and what happens without the recipe's source of ids.
type Case = (&'static str, fn() -> Recipe, &'static [&'static str], ByDefault);

#[derive(Clone, Copy)]
enum ByDefault {
    Right,
    DeadLetters,
    ReusesIds,
    /// The producer gives a copy another id, which no consumer can notice.
    Repeats,
}

const CASES: [Case; 26] = [
    ("cap", recipes::cap, EQUAL_PRICES, DeadLetters),
    ("ce-js-binary", recipes::cloud_events, ORDERS, DeadLetters),
    ("ce-js-structured", recipes::cloud_events, ORDERS, DeadLetters),
    ("ce-py-binary", recipes::cloud_events, ORDERS, DeadLetters),
    ("ce-py-structured", recipes::cloud_events, ORDERS, DeadLetters),
    ("celery", recipes::celery, ORDERS, DeadLetters),
    ("confluent-avro", recipes::confluent_avro, UNTYPED, DeadLetters),
    ("confluent-json", recipes::confluent_json, ORDERS, DeadLetters),
    ("debezium-cdc", recipes::debezium_changes, CHANGES, DeadLetters),
    ("debezium-ce", recipes::debezium_cloud_events, ROWS, DeadLetters),
    ("debezium-outbox", recipes::debezium_outbox, ONE_OUTBOX, Right),
    ("debezium-serial", recipes::debezium_serial, TWO_OUTBOXES, ReusesIds),
    ("faststream-amqp", recipes::plain_json, UNTYPED, Repeats),
    ("faststream-kafka", recipes::plain_json, UNTYPED, DeadLetters),
    ("kafka-streams", recipes::plain_json, LINES, ReusesIds),
    ("masstransit", recipes::masstransit, EQUAL_PRICES, Right),
    ("nats-outbox", recipes::nats_outbox, ORDERS, Right),
    ("nest-amqp", recipes::nest, ORDERS, DeadLetters),
    ("nservicebus", recipes::nservicebus, EQUAL_PRICES, Right),
    ("scs-retry", recipes::plain_json, UNTYPED, Repeats),
    ("spring-amqp", recipes::spring, ORDERS, DeadLetters),
    ("spring-ce", recipes::cloud_events, ORDERS, DeadLetters),
    ("spring-kafka", recipes::spring, ORDERS, DeadLetters),
    ("spring-kafka-id", recipes::spring, ORDERS, DeadLetters),
    ("watermill-amqp", recipes::watermill, ORDERS, DeadLetters),
    ("watermill-kafka", recipes::watermill, ORDERS, DeadLetters),
];

const ORDERS: &[&str] = &["paid ev-2 o1 100", "placed ev-1 o1 100", "placed ev-3 o2 250"];
const EQUAL_PRICES: &[&str] = &["paid ev-2 o1 100", "placed ev-1 o1 100", "placed ev-3 o2 100"];
const UNTYPED: &[&str] = &["any ev-1 o1 100", "any ev-2 o1 100", "any ev-3 o2 250"];
const ONE_OUTBOX: &[&str] = &["any ev-1 o1 100", "any ev-2 o1 100", "any ev-3 o2 100"];
const TWO_OUTBOXES: &[&str] = &[
    "paid ev-2 o1 100",
    "paid ev-4 o2 100",
    "placed ev-1 o1 100",
    "placed ev-3 o2 100",
];
const CHANGES: &[&str] = &[
    "created ev-copy-1 5",
    "created ev-copy-2 6",
    "created ev-copy-3 7",
    "created ev-insert 4",
    "deleted 1",
    "read ev-snap-1 1",
    "read ev-snap-2 2",
    "read ev-snap-3 3",
    "updated ev-update 4",
];
const ROWS: &[&str] = &[
    "any 1",
    "any ev-copy-1 5",
    "any ev-copy-2 6",
    "any ev-copy-3 7",
    "any ev-insert 4",
    "any ev-snap-1 1",
    "any ev-snap-2 2",
    "any ev-snap-3 3",
    "any ev-update 4",
];
const LINES: &[&str] = &[
    "any ev-1-line-a o1 100",
    "any ev-1-line-b o1 100",
    "any ev-1-line-c o1 100",
    "any ev-2-line-a o1 100",
    "any ev-2-line-b o1 100",
    "any ev-2-line-c o1 100",
    "any ev-3-line-a o1 100",
    "any ev-3-line-b o1 100",
    "any ev-3-line-c o1 100",
];

/// Runs some cases side by side. A panic names its thread, and thus its capture.
fn for_each_case(check: fn(Case)) {
    const AT_ONCE: usize = 5;
    for cases in CASES.chunks(AT_ONCE) {
        thread::scope(|scope| {
            for &case in cases {
                let thread = thread::Builder::new().name(case.0.into());
                thread.spawn_scoped(scope, move || check(case)).unwrap();
            }
        });
    }
}

#[test]
fn the_cases_cover_all_captures_and_the_table_of_the_guide() {
    assert!(CAPTURES.keys().eq(CASES.map(|(capture, ..)| capture)));
    let table = PAGE.lines().skip_while(|line| !line.starts_with("| ---"));
    let rows: Vec<&str> = table.skip(1).take_while(|line| line.starts_with('|')).collect();
    for (capture, recipe, ..) in CASES {
        assert!(rows.iter().any(|row| recipe().is_in(row)), "{capture}");
    }
    for row in rows {
        assert!(CASES.iter().any(|(_, recipe, ..)| recipe().is_in(row)), "{row}");
    }
}

#[test]
fn each_event_has_one_effect_with_its_recipe() {
    for_each_case(|(capture, recipe, effects, _)| {
        let recipe = recipe();
        let mut replay = Replay::new(capture, recipe.ids.clone(), recipe.routes());
        replay.ignores_payloads = recipe.ignores_payloads;
        let seen = replay.run();
        assert!(seen.dead_letters.is_empty(), "{seen:?}");
        assert_eq!(seen.effects, effects);
    });
}

#[test]
fn the_defaults_give_the_right_effects_or_dead_letters() {
    for_each_case(|(capture, recipe, effects, by_default)| {
        let seen = Replay::new(capture, None, recipe().routes()).run();
        assert_eq!(seen.reused_ids() > 0, matches!(by_default, ReusesIds), "{seen:?}");
        match by_default {
            Right => assert_eq!(seen.effects, effects),
            ReusesIds => assert_eq!(seen.effects.len() + seen.reused_ids(), effects.len(), "{seen:?}"),
            Repeats => assert_eq!(seen.effects.len(), effects.len() + 1),
            DeadLetters => {
                assert!(seen.effects.is_empty(), "{seen:?}");
                // A tombstone's position serves as its id.
                let without_id = CAPTURES[capture].messages.len() - CAPTURES[capture].tombstones();
                assert_eq!(seen.dead_letters.len(), without_id);
                for error in &seen.dead_letters {
                    assert_leads_to_the_id(error, capture);
                }
            }
        }
    });
}

fn assert_leads_to_the_id(error: &str, capture: &str) {
    let title = PAGE.lines().next().unwrap().trim_start_matches("# ");
    assert!(error.contains(&format!("{title:?} in the guide")), "{error}");
    assert!(
        error.contains("`.ids(..)`") || error.contains("`RabbitMq::ids`"),
        "{error}"
    );
    for (header, _) in &CAPTURES[capture].messages[0].headers {
        assert!(error.contains(&format!("{header:?}")), "{header}: {error}");
    }
}
