//! Reads an id, or a part of one, from a header.

use inbox_core::reading::outline_of_headers;
use inbox_core::{Error, ErrorKind, Headers, Result};

use crate::stored_texts::StoredError;

/// Why a source has no id for a message.
pub(super) enum IdError {
    /// The producer has put none there, so another source may have one.
    Absent(Error),
    /// The producer has put one there, but it cannot be used.
    Malformed(Error),
}

impl IdError {
    pub(super) fn into_error(self) -> Error {
        let (Self::Absent(error) | Self::Malformed(error)) = self;
        error
    }

    /// The error of the dead letter. It warns the operator, because without an id, the inbox cannot recognize a copy.
    pub(super) fn into_dead_letter_error(self, headers: &Headers) -> Error {
        let error = match self {
            Self::Absent(error) => invalid(format!(
                "{error:#}; if the id is elsewhere, add that place to `.ids(..)` as a fallback with `IdSource::or`, \
                 and see \"Producers\" in the guide; {}",
                outline_of_headers(headers)
            )),
            Self::Malformed(error) => error,
        };
        let warning = StoredError::missing_id_advice();
        match std::error::Error::source(&error) {
            None => Error::new(error.kind(), format!("{error}; {warning}")),
            Some(_) => Error::new(error.kind(), warning).with_source(error),
        }
    }
}

/// Returns the only value of a header.
pub(super) fn header<'h>(headers: &'h Headers, name: &str) -> Result<&'h [u8], IdError> {
    let mut values = headers
        .iter()
        .filter(|(other, _)| other.eq_ignore_ascii_case(name))
        .map(|(_, value)| value);
    let Some(value) = values.next() else {
        return Err(IdError::Absent(invalid(format!(
            "the message has no header {name}; configure the producer to set it to a unique id"
        ))));
    };
    if values.any(|other| other != value) {
        return Err(IdError::Malformed(invalid(format!(
            "the message has several headers {name} with different values; configure the producer to set only one"
        ))));
    }
    Ok(value)
}

pub(super) fn invalid(text: String) -> Error {
    Error::new(ErrorKind::InvalidInput, text)
}
