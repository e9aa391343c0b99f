//! Which inputs result in the same `MessageId`, which in different ones, and which are errors.

use inbox_core::uuid::Uuid;
use inbox_core::{ErrorKind, MessageId};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

/// These ids were computed with Python 3.12, because programs in other languages must get the same ids:
///
/// ```python
/// from struct import pack
/// from uuid import NAMESPACE_URL, uuid5
/// text = uuid5(uuid5(NAMESPACE_URL, "urn:inbox-pattern:message-id"), TEXT_OR_BYTES)
/// parts = uuid5(uuid5(NAMESPACE_URL, "urn:inbox-pattern:message-id:parts"),
///               b"".join(pack(">Q", len(part)) + part for part in PARTS))
/// ```
#[test]
fn other_programs_compute_the_same_ids() {
    for (text, id) in [
        (&b"order-17"[..], "6ac9ff07-422e-59d5-ac85-f27032b2c5c2"),
        (b"x ", "fe75ccdc-a7f8-5bf4-a12b-3f56b3f28a6f"),
        ("\u{e9}".as_bytes(), "58e4e8f4-aac4-5f85-bb81-34b01b5de55e"),
        (b"a\0b", "38f2e10f-618c-58f2-a59e-c019f8b677fb"),
        (&[0xff, 0xfe], "7081f415-2964-5d02-9e5b-ebcada64a7e7"),
        // Only the hyphenated form of a UUID is that UUID.
        (
            b"e519b160-7c2d-400e-b105-586b05b70328",
            "e519b160-7c2d-400e-b105-586b05b70328",
        ),
        (
            b"e519b1607c2d400eb105586b05b70328",
            "5df5d6fd-fde1-5690-9987-0f44151ef245",
        ),
        (
            b"{e519b160-7c2d-400e-b105-586b05b70328}",
            "929b7e22-2e2f-570a-acbe-f25cd3a3485a",
        ),
    ] {
        assert_eq!(MessageId::from_bytes(text).unwrap().to_string(), id, "{text:x?}");
    }
    for (parts, id) in [
        (&[&b"a"[..], b"bc"][..], "401ff08b-e311-59ab-9038-25fdac468c6d"),
        (&[b"ab", b"c"], "db875c5b-2521-5c39-b00d-f2c516bd2411"),
        (&[b"abc"], "7d30b8fa-c773-5dd3-86dc-c9d431f86fdc"),
        (&[&[0xff], &[1]], "6566d3c8-27bc-5aba-9090-13a9bbf1aff7"),
    ] {
        assert_eq!(MessageId::from_parts(parts).unwrap().to_string(), id, "{parts:x?}");
    }
}

#[test]
fn missing_ids_are_refused() {
    let nil = "00000000-0000-0000-0000-000000000000";
    for text in [
        "",
        " ",
        "\t\r\n",
        "\0\0",
        "\u{a0}\u{3000}",
        nil,
        &nil.replace('-', ""),
        &format!("{{{nil}}}"),
    ] {
        for id in [MessageId::new(text), text.parse(), MessageId::from_bytes(text)] {
            assert_eq!(id.unwrap_err().kind(), ErrorKind::InvalidInput, "{text:?}");
        }
    }
    MessageId::from_uuid(Uuid::nil()).unwrap_err();
    MessageId::from_parts::<&str>([]).unwrap_err();
    let error = MessageId::from_parts(["orders", "3", " "]).unwrap_err();
    assert!(error.to_string().contains("part 3 is blank"), "{error}");
    assert!(error.to_string().contains("idempotency key"), "{error}");
    let error = MessageId::new(" ".repeat(1024 * 1024)).unwrap_err();
    assert!(error.to_string().len() < 1_000, "the error quotes a long text in full");
}

/// A number in binary, such as a Kafka offset, may consist of NUL bytes.
#[test]
fn a_part_may_be_a_binary_number() {
    let id = |offset: u64| MessageId::from_parts([b"orders".as_slice(), &offset.to_be_bytes()]).unwrap();
    assert_ne!(id(0), id(1));
}

/// Generates parts that are often equal when concatenated, and that contain bytes like those of a length.
fn part() -> impl Strategy<Value = Vec<u8>> {
    vec(prop::sample::select(&[0, 1, 2, b'a'][..]), 0..10).prop_map(|mut bytes| {
        bytes.push(b'a');
        bytes
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(256) })]

    #[test]
    fn different_texts_are_different_messages(one in "[ aA\u{e9}\0]{0,3}a", other in "[ aA\u{e9}\0]{0,3}a") {
        prop_assert_eq!(MessageId::new(&one).unwrap() == MessageId::new(&other).unwrap(), one == other);
    }

    #[test]
    fn different_parts_are_different_messages(one in vec(part(), 1..4), other in vec(part(), 1..4)) {
        let id = MessageId::from_parts(&one).unwrap();
        prop_assert_eq!(id == MessageId::from_parts(&other).unwrap(), one == other);
        prop_assert_ne!(id, MessageId::from_bytes(one.concat()).unwrap());
    }

    #[test]
    fn a_uuid_in_upper_or_lower_case_stays_the_same(number in 1_u128..) {
        let uuid = Uuid::from_u128(number);
        let id = MessageId::from_uuid(uuid).unwrap();
        prop_assert_eq!(id.as_uuid(), uuid);
        for text in [uuid.to_string(), uuid.to_string().to_uppercase(), id.to_string()] {
            prop_assert_eq!(MessageId::new(text).unwrap(), id);
        }
    }
}
