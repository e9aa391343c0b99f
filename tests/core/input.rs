//! What operators type.

use std::time::{Duration, UNIX_EPOCH};

use inbox_core::input::{
    MAX_DEPTH, MAX_ID, MAX_PAYLOAD, MAX_TEXT, check_payload, duration, ids, payload, printable, search_text, time,
};
use inbox_core::uuid::Uuid;
use inbox_core::{ErrorKind, MessageId};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn exact_id_comes_first(text in "\\PC{0,40}|[ {\"0-]{0,40}|POST /\\PC{0,4} \\PC{0,4}") {
        prop_assert_eq!(ids(&text).ok().map(|ids| ids[0]), MessageId::new(&text).ok());
    }

    #[test]
    fn pasted_uuid_is_found(number in 1_u128.., space in "[ \t\r\n\u{a0}\u{feff}]{0,3}", quote in "[\"']?") {
        let uuid = Uuid::from_u128(number);
        for form in [format!("{:X}", uuid.braced()), uuid.simple().to_string(), uuid.urn().to_string()] {
            let ids = ids(&format!("{space}{quote}{form}{quote}{space}")).unwrap();
            prop_assert!(ids.iter().any(|id| id.as_uuid() == uuid));
        }
    }

    #[test]
    fn invisible_characters_are_escaped_and_read_back(
        id in r"é[\p{Cc}\p{Cf}\p{Default_Ignorable_Code_Point}[\p{Z}--\x20]]{0,9}[\p{Cf}\p{Zl}]{9}é",
    ) {
        let shown = printable(&id);
        prop_assert!(shown.trim_matches('é').bytes().all(|byte| byte.is_ascii_graphic()), "{shown}");
        prop_assert_eq!(&serde_json::from_str::<String>(&format!("\"{shown}\"")).unwrap(), &id);
        prop_assert!(ids(&shown).unwrap().contains(&MessageId::new(&id).unwrap()));
    }

    #[test]
    fn units_can_have_any_case(days in 0..10_000_u64, day in " ?[dD]([aA][yY][sS]?)?", minute in "m|[mM][iI][nN]") {
        prop_assert_eq!(duration(&format!(" {days}{day} 5{minute}\r")).unwrap().as_secs(), days * 86_400 + 300);
    }

    #[test]
    fn printed_time_is_read_back(millis in 86_400_000..4_000_000_000_000_u64, hours in 0..14_u64) {
        let (utc, offset) = (UNIX_EPOCH + Duration::from_millis(millis), Duration::from_secs(hours * 3_600));
        let zones = [(utc, "Z".into()), (utc + offset, format!("+{hours:02}:00")), (utc - offset, format!("-{hours:02}"))];
        for (local, zone) in zones {
            let text = humantime::format_rfc3339_millis(local).to_string().replace('Z', &zone);
            prop_assert_eq!(time(&text, UNIX_EPOCH).unwrap(), utc);
        }
    }

    #[test]
    fn any_time_is_read_or_refused(text in "\\PC{0,30}|2026-12-01[T ][0-9:.+Zé-]{0,14}|([0-9]{1,21}[smMyY] ?){1,3}") {
        match time(&text, UNIX_EPOCH) {
            Ok(time) => prop_assert!(time >= UNIX_EPOCH),
            Err(error) => prop_assert_eq!(error.kind(), ErrorKind::InvalidInput),
        }
    }

    #[test]
    fn only_brackets_outside_strings_count(depth in MAX_DEPTH - 2..MAX_DEPTH + 3, text in r#"[\[\]{"\\]{0,20}"#) {
        let text = serde_json::to_string(&text).unwrap();
        let json = format!("[{text},").repeat(depth) + "1e999" + &"]".repeat(depth);
        prop_assert_eq!(check_payload(json.as_bytes(), b"{}").is_ok(), depth <= MAX_DEPTH);
    }
}

#[test]
fn minutes_and_months_are_not_confused() {
    assert_eq!(duration("6m").unwrap(), Duration::from_secs(360));
    assert_eq!(duration("6M").unwrap(), duration("6 Months").unwrap());
    assert!(duration("1Y 6M").unwrap_err().to_string().contains("minutes or months"));
}

#[test]
fn short_times_are_completed() {
    let now = UNIX_EPOCH + Duration::from_secs(90_000);
    for text in ["1970-01-02", "1970-01-02 00:00", "1970-01-02T00:00Z", "1h", "1h ago"] {
        assert_eq!(
            time(text, now).unwrap(),
            UNIX_EPOCH + Duration::from_secs(86_400),
            "{text}"
        );
    }
    for text in ["1970-01-02 1", "1970-01-02T10:3", "1970-02-30", "yesterday", "30M", ""] {
        assert!(time(text, now).is_err(), "{text}");
    }
}

#[test]
fn limits_are_exact() {
    for (excess, is_accepted) in [(0, true), (1, false)] {
        let text = |limit: usize| " ".repeat(limit + excess - 2) + "1h";
        assert_eq!(ids(&text(MAX_ID)).is_ok(), is_accepted);
        assert_eq!(search_text(&text(MAX_TEXT)).is_ok(), is_accepted);
        assert_eq!(duration(&text(MAX_TEXT)).is_ok(), is_accepted);
        assert_eq!(time(&text(MAX_TEXT), UNIX_EPOCH).is_ok(), is_accepted);
        assert_eq!(check_payload(text(MAX_PAYLOAD).as_bytes(), b"").is_ok(), is_accepted);
    }
}

#[test]
fn other_encodings_are_converted_or_rejected() {
    let json = "{\n\"name\": \"Müller\"}";
    let marked = format!("\u{feff}{json}");
    let utf_16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    let utf_32 = |text: &str| {
        text.chars()
            .flat_map(|c| u32::from(c).to_le_bytes())
            .collect::<Vec<u8>>()
    };
    for previous in [&b"{}"[..], b"{ broken"] {
        for file in [
            marked.clone().into(),
            utf_16(&marked, u16::to_le_bytes),
            utf_16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(payload(file, previous).unwrap(), json.as_bytes());
        }
        for (file, problem) in [
            (
                b"{\n\"name\": \"M\xfcller\"}".to_vec(),
                "the payload is not UTF-8 text: invalid utf-8 sequence of 1 bytes from index 12",
            ),
            (utf_16(json, u16::to_le_bytes), "not UTF-8 text"),
            (utf_16(json, u16::to_be_bytes), "not UTF-8 text"),
            (utf_32(&marked), "not UTF-8 text"),
            (utf_32(json), "not UTF-8 text"),
            // These are valid UTF-8.
            (utf_16("[1]", u16::to_le_bytes), "NUL bytes"),
            (utf_16("[1]", u16::to_be_bytes), "NUL bytes"),
            (utf_32("[1]"), "NUL bytes"),
        ] {
            let error = payload(file, previous).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
    }
    // A producer that does not use plain UTF-8 has a consumer that expects this.
    for (file, previous) in [
        (&b"\xff\xfeb\0"[..], &b"\xff\xfea\0"[..]),
        (b"[\"\xfc\"]", b"[\"\xe4\"]"),
        (b"\x08\xff\x01", b"text"),
        (b"\x08\0", b"text"),
    ] {
        assert_eq!(payload(file.into(), previous).unwrap(), file);
    }
}
