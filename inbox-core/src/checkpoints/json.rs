//! Serializes checkpoint table rows as JSON.

use std::fmt::Write;

use serde::Serialize;

use crate::error::{Error, ErrorKind, Result};

/// Serializes `value` as JSON with all non-ASCII characters escaped, so that the stored text does not depend on the
/// database's character encoding.
pub(crate) fn to_json(value: &impl Serialize) -> Result<String> {
    let failure = |error| Error::new(ErrorKind::Store, "the store's clock is before 1970").with_source(error);
    let json = serde_json::to_string(value).map_err(failure)?;
    let mut ascii = String::with_capacity(json.len());
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => ascii.push(byte.into()),
            _ => drop(write!(ascii, "\\u{unit:04x}")),
        }
    }
    Ok(ascii)
}
