//! Which names a `ConsumerGroup` accepts.

use inbox_core::{ConsumerGroup, ErrorKind, Inbox, MemoryInbox};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

#[test]
fn an_invalid_name_is_refused_with_a_short_error() {
    for (name, why) in [
        ("", "it is empty"),
        ("bill\ning", r"the control character '\n'"),
        (
            &"\u{e9}".repeat(1024 * 1024),
            "it has 2097152 bytes, and at most 255 are allowed",
        ),
    ] {
        let error = Inbox::new(MemoryInbox::new(), name).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(
            error.to_string().contains(why) && error.to_string().len() < 1_000,
            "{error}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(256) })]

    #[test]
    fn a_name_has_1_to_255_bytes_and_no_control_characters(name in prop_oneof!["\\PC{0,100}", ".{0,300}"]) {
        let is_valid = (1..=255).contains(&name.len()) && !name.chars().any(char::is_control);
        let group = ConsumerGroup::new(&name);
        prop_assert_eq!(group.is_ok(), is_valid);
        prop_assert!(group.is_err() || group.unwrap().as_str() == name);
    }
}
