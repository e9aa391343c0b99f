//! The format of ordered ids. They are stored, so it must never change.

use std::collections::HashSet;
use std::process::Command;

use inbox_core::{ErrorKind, MessageId, input};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

const EXAMPLES: [(u64, &str, &str); 7] = [
    (0, "0", "00000000-0000-8d39-83bf-242afcae5172"),
    (17, "order-17", "00000000-0011-84e5-9395-9042352345e0"),
    (
        1_469_922_850_259,
        "01ARZ3NDEKTSV4RRFFQ69G5FAV",
        "01563e3a-b5d3-84bf-8849-2b1f7d6d67b4",
    ),
    (140_737_488_355_327, "a", "7fffffff-ffff-8224-b4ff-9739654622ae"),
    (140_737_488_355_328, "a", "80004000-0000-8fe4-b035-7964366590cc"),
    (18_446_744_073_709_551_615, "a", "ffffffff-ffff-8387-9034-d3e4dc03105c"),
    (
        17,
        "e519b160-7c2d-400e-b105-586b05b70328",
        "00000000-0011-8569-88d7-13bd425e1c16",
    ),
];

fn ordered(number: u64, text: &str) -> MessageId {
    MessageId::ordered(number, text).unwrap()
}

#[test]
fn format_is_fixed() {
    for (number, text, id) in EXAMPLES {
        assert_eq!(ordered(number, text).to_string(), id);
    }
    assert_eq!(MessageId::ordered(17, " ").unwrap_err().kind(), ErrorKind::InvalidInput);
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs Python")]
fn python_of_the_guide_computes_the_same_ids() {
    let (_, rest) = include_str!("../../docs/src/ordered-ids.md")
        .split_once("```python")
        .unwrap();
    let (snippet, _) = rest.split_once("```").unwrap();
    let calls = EXAMPLES.map(|(number, text, _)| format!("print(ordered({number}, {text:?}))\n"));
    let program = format!("{snippet}{}", calls.concat());
    let output = Command::new("python3").args(["-c", &program]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let printed = String::from_utf8(output.stdout).unwrap();
    let printed: Vec<&str> = printed.lines().collect();
    assert!(snippet.contains(printed[0]));
    assert_eq!(printed[1..], EXAMPLES.map(|(.., id)| id));
}

#[test]
fn ids_of_one_time_differ_in_as_many_bits_as_those_of_a_uuid_v7() {
    let id = |number: u32| ordered(1_800_000_000_000, &number.to_string()).as_uuid().as_u128();
    let ids: HashSet<u128> = (0..20_000).map(id).collect();
    assert_eq!(ids.len(), 20_000);
    let is_fair = |bit: &u32| (9_600..10_400).contains(&ids.iter().filter(|id| *id >> bit & 1 == 1).count());
    assert_eq!((0..128).filter(is_fair).count(), 74);
}

#[test]
fn operators_type_what_the_producer_knows() {
    let event = MessageId::from_parts(["/shop", "pay-17"]).unwrap().to_string();
    let (time, ulid, _) = EXAMPLES[2];
    for (typed, id) in [
        (" 'order-17' ", ordered(17, "order-17")),
        (ulid, ordered(time, ulid)),
        ("/shop pay-17", ordered(17, &event)),
        ("1042 pay-a7", ordered(1042, "pay-a7")),
        ("1042 /shop pay-17", ordered(1042, &event)),
    ] {
        assert!(input::ids(typed).unwrap().contains(&id), "{typed}");
    }
}

/// Numbers of all lengths.
fn number() -> impl Strategy<Value = u64> {
    (any::<u64>(), 0..64).prop_map(|(bits, shift)| bits >> shift)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(2_000) })]

    #[test]
    fn different_inputs_are_different_messages(number in number(), step in 0..3_u64, one in "[1aA]{1,2}", other in "[1aA]{1,2}") {
        let is_same = ordered(number, &one) == ordered(number.wrapping_add(step), &other);
        prop_assert_eq!(is_same, step == 0 && one == other);
    }

    #[test]
    fn greater_number_never_has_an_earlier_prefix(one in number(), other in number()) {
        let [low, high] = [ordered(one.min(other), "a"), ordered(one.max(other), "b")];
        prop_assert!(low.as_bytes()[..6] <= high.as_bytes()[..6]);
        prop_assert!(low < high || one.abs_diff(other) < 1 << 17);
    }
}
