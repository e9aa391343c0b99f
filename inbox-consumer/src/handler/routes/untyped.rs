//! Tells a message of an unwanted type from one whose type cannot be read. `Routes::ignore_unknown` drops only the
//! former.

use inbox_core::{Error, Result};

use super::candidate::Candidate;
use super::route::Route;

/// Fails unless a message that matches no route is certainly of a type that no handler wants.
///
/// `handled` are the routes that have a handler. If some of them read the type from a header, a JSON field or a
/// CloudEvent, at least one must find a value. Otherwise, the message may be of their type, for example in a compressed
/// payload.
pub(super) fn require_type<'r>(handled: impl Iterator<Item = &'r Route>, candidate: &Candidate<'_>) -> Result<()> {
    candidate.require_readable()?;
    let mut by_content = handled.filter(|route| route.subject_pattern().is_none()).peekable();
    let Some(&first) = by_content.peek() else {
        return Ok(());
    };
    if by_content.any(|route| route.has_value(candidate)) {
        return Ok(());
    }
    Err(Error::poison(format!(
        "cannot read the type of this message where the route {first} expects it; add a route that matches the message \
         and retry it, or list such messages with `Routes::ignore`; {}",
        candidate.outline()
    )))
}
