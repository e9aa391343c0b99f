//! A route finds the value that `serde_json` finds. The input is `field|payload`.
#![no_main]

#[path = "../../../inbox-consumer/src/json_field.rs"]
mod field;

use inbox_fuzz::{CUT, parts, reference_json};
use serde_json::Value;

use self::field::{Field, Members};

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [name, payload] = parts(input);
    let name = String::from_utf8_lossy(name).replace(CUT, "");
    let found = find(&name, payload);
    let Some(json) = reference_json(payload) else { return };
    let found = found.expect("valid JSON is readable");

    match json.pointer(&as_pointer(&name)) {
        Some(Value::String(text)) if text.ends_with(CUT) => assert!(found.as_ref().is_none_or(|found| found == text)),
        Some(Value::String(text)) => assert_eq!(found.as_ref(), Some(text)),
        Some(value @ (Value::Number(_) | Value::Bool(_))) => {
            assert_eq!(&found.as_ref().unwrap().parse::<Value>().unwrap(), value);
        }
        _ => assert_eq!(found, None),
    }

    let marked = format!("\u{feff}{}", str::from_utf8(payload).unwrap());
    let wide: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(find(&name, marked.as_bytes()).unwrap(), found);
    assert_eq!(find(&name, &wide).unwrap(), found);
});

fn find(name: &str, payload: &[u8]) -> Result<Option<String>, String> {
    let field = Field::new(name.into());
    let members = Members::of_payload(payload)?;
    let value = field.value_in(&members);
    let id = field.text_or_integer_in(&members);
    assert!(id.is_none() || id == value);
    Ok(value)
}

fn as_pointer(name: &str) -> String {
    if name.starts_with('/') {
        return name.into();
    }
    format!("/{}", name.replace('~', "~0").replace('/', "~1"))
}
