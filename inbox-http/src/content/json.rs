//! Canonicalizes JSON for fingerprinting: sorts object fields, drops whitespace and normalizes string escapes.
//!
//! We avoid `serde_json::Value` because it rounds long numbers and drops duplicate fields, which would make different
//! requests compare equal.

use std::fmt;

use serde::Deserializer as _;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;

/// Maximum nesting depth. Every level parses its contents again, so this bounds CPU time as well as stack usage.
const MAX_DEPTH: usize = 32;

/// Returns `None` if `body` is not JSON, or is nested too deeply.
pub(super) fn canonical(body: &[u8]) -> Option<Vec<u8>> {
    let mut canonical = Vec::with_capacity(body.len());
    let value: &RawValue = serde_json::from_slice(body).ok()?;
    write(&mut canonical, value.get(), MAX_DEPTH)?;
    Some(canonical)
}

fn write(canonical: &mut Vec<u8>, json: &str, remaining_depth: usize) -> Option<()> {
    match json.as_bytes().first()? {
        b'{' => {
            let remaining_depth = remaining_depth.checked_sub(1)?;
            let mut fields = serde_json::Deserializer::from_str(json)
                .deserialize_map(FieldsVisitor)
                .ok()?;
            // The sort is stable, so fields with the same name keep their order.
            fields.sort_by(|(a, _), (b, _)| a.cmp(b));
            canonical.push(b'{');
            for (name, value) in fields {
                serde_json::to_writer(&mut *canonical, &name).ok()?;
                write(canonical, value.get(), remaining_depth)?;
            }
            canonical.push(b'}');
        }
        b'[' => {
            let remaining_depth = remaining_depth.checked_sub(1)?;
            canonical.push(b'[');
            for element in serde_json::from_str::<Vec<&RawValue>>(json).ok()? {
                write(canonical, element.get(), remaining_depth)?;
            }
            canonical.push(b']');
        }
        b'"' if json.contains('\\') => {
            let text: String = serde_json::from_str(json).ok()?;
            serde_json::to_writer(&mut *canonical, &text).ok()?;
        }
        _ => canonical.extend_from_slice(json.as_bytes()),
    }
    canonical.push(b',');
    Some(())
}

/// Collects an object's fields in their original order, including duplicates.
struct FieldsVisitor;

impl<'j> Visitor<'j> for FieldsVisitor {
    type Value = Vec<(String, &'j RawValue)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'j>>(self, mut object: M) -> Result<Self::Value, M::Error> {
        std::iter::from_fn(|| object.next_entry().transpose()).collect()
    }
}
