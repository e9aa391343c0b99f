//! Reads an id, or a part of one, from a header.

use inbox_core::reading::outline_of_headers;
use inbox_core::{Error, ErrorKind, Headers, Result};

/// Why an id source could not derive an id for a message.
pub(super) enum IdError {
    /// The message has no id where this source looks for it, so a fallback source may be tried.
    Absent(Error),
    /// The id is present but unusable. No fallback source is tried.
    Malformed(Error),
}

impl IdError {
    pub(super) fn into_error(self) -> Error {
        let (Self::Absent(error) | Self::Malformed(error)) = self;
        error
    }

    /// Builds the error to store on the dead letter. It warns the operator to retry with care, because the inbox cannot
    /// detect duplicates of a message without an id.
    pub(super) fn into_dead_letter_error(self, headers: &Headers) -> Error {
        let error = match self {
            Self::Absent(error) => invalid(format!(
                "{error:#}; if the id is elsewhere, add that place to `.ids(..)` as a fallback with `IdSource::or`, \
                 and see \"Producers\" in the guide; {}",
                outline_of_headers(headers)
            )),
            Self::Malformed(error) => error,
        };
        let warning = "nothing links this message to a copy, so retry it only if no copy has run or will run";
        match std::error::Error::source(&error) {
            None => Error::new(error.kind(), format!("{error}; {warning}")),
            Some(_) => Error::new(error.kind(), warning).with_source(error),
        }
    }
}

/// Returns a header's value. Fails if the header is missing, or repeated with different values.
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
