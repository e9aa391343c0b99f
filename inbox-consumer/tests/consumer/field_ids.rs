//! Ids from a field of the payload, which are stored and must never change, and the errors of missing ids.

use inbox_consumer::{IdSource, Json, Payload};
use inbox_core::{Message, MessageId};

use crate::payloads::utf_16;

fn identify(source: &IdSource, payload: impl Into<Vec<u8>>) -> Result<Message, String> {
    let fetched = source.identify(IdSource::unidentified(payload), ());
    fetched
        .invalid
        .map_or(Ok(fetched.message), |error| Err(error.details()))
}

#[test]
fn text_has_the_id_that_a_function_gives_it() {
    #[derive(serde::Deserialize)]
    struct Event {
        id: String,
    }
    let function = IdSource::from_text_fn(|message| Json::<Event>::decode(message).map(|Json(event)| event.id));
    let field = IdSource::json_field("id");
    let ordered = |source: &IdSource| IdSource::from(source.clone().ordered());
    for text in [
        "paid-17",
        " 17 ",
        "17.0",
        r"a\/\u00e9",
        "null",
        "68B424C7-1008-4133-8eae-bd1ff1f7c55c",
    ] {
        let plain = format!(r#"{{"id": "{text}"}}"#);
        let marked = format!("\u{feff}{plain}");
        for payload in [plain.as_bytes(), marked.as_bytes(), &utf_16(&marked, u16::to_le_bytes)] {
            assert_eq!(
                identify(&field, payload).unwrap(),
                identify(&function, payload).unwrap()
            );
            assert_eq!(
                identify(&ordered(&field), payload),
                identify(&ordered(&function), payload)
            );
        }
    }
}

#[test]
fn integer_has_the_id_of_its_digits() {
    let source = IdSource::json_field("/a~1b/1/id");
    for digits in ["0", "17", "-17", "9007199254740993", &"9".repeat(400)] {
        let message = identify(&source, format!(r#"{{"a/b": [0, {{"id": {digits} }}]}}"#)).unwrap();
        assert_eq!(message.id, MessageId::new(digits).unwrap());
        assert_eq!(message.original_id, digits);
    }
}

#[test]
fn anything_else_is_a_missing_id() {
    let source = IdSource::json_field("id");
    let with_fallback = source.clone().or(IdSource::from_fn(|_| MessageId::new("fallback")));
    let values = ["null", "true", "17.0", "1e3", "[17]", "{}", r#""\ud83d""#];
    let payloads = values.map(|value| format!(r#"{{"id":{value}}}"#));
    let other_values = payloads.iter().map(|payload| (payload.as_str(), "no text or integer"));
    for (payload, cause) in other_values.chain([
        (r#"{"id":" "}"#, "missing message id"),
        (r#"{"id":"00000000-0000-0000-0000-000000000000"}"#, "nil"),
        (r#"{"Id":17,"data":{"id":17}}"#, r#"the fields "Id", "data""#),
        (r#"{"id":17,"cen"#, "EOF while parsing"),
        ("\0\0\0\0\x01{\"id\":17}", "not UTF-8 text"),
        ("17", "no text or integer"),
        ("", "no text or integer"),
    ]) {
        let error = identify(&source, payload).unwrap_err();
        assert!(error.contains(r#"the field "id""#) && error.contains(cause), "{error}");
        assert_eq!(
            identify(&with_fallback, payload).unwrap().id,
            MessageId::new("fallback").unwrap()
        );
    }
}

#[test]
fn error_of_a_missing_id_has_few_and_short_names_and_no_values() {
    let mut message = IdSource::unidentified("");
    message.headers.push(Message::KEY_HEADER, "order-17");
    for number in 0..1000 {
        message
            .headers
            .push(format!("{number}\n{}", "x".repeat(1000)), "secret");
    }
    let error = IdSource::header("id").identify(message, ()).invalid.unwrap().details();
    assert!(error.len() < 3000 && error.contains("and 970 more"), "{error}");
    assert!(!error.contains("secret") && !error.contains('\n'), "{error}");
}
