//! Message ids, those of CloudEvents, and the keys of HTTP requests.

use uuid::Uuid;

use super::text::{check_size, invalid, trim, unescaped};
use crate::error::Result;
use crate::message::MessageId;
use crate::message::ordered::{number_in, with_number};

/// The most bytes in a typed id. For a message with a longer one, type its UUID.
pub const MAX_ID: usize = 128 * 1024;

/// Tells someone who has not found an id how [`ids`] reads the key of an HTTP request.
pub const HTTP_KEY_HINT: &str =
    "for an HTTP request, write its method, path and key, and its caller if it has one, as in 'POST /webhooks event-1'";

/// Tells someone who has not found an id how [`ids`] reads that of a CloudEvent.
pub const CLOUD_EVENT_HINT: &str = "for a CloudEvent, write its source and its id, as in '/shop pay-17'";

/// Tells someone who has not found an id how [`ids`] reads an ordered one.
#[doc(hidden)]
pub const ORDERED_ID_HINT: &str =
    "if the program orders its ids by a number of its own, write that first, as in '1042 pay-a7'";

/// Returns the ids that a typed text can mean. Look them up in this order, and use the first that is known:
///
/// 1. the exact text, as [`MessageId::new`] reads it,
/// 2. the text without the spaces around it, then without quotes, and then with the invisible characters that its
///    [escapes](super::printable) stand for,
/// 3. the UUID that it is apart from braces, spaces, hyphens and `urn:uuid:`,
/// 4. for `METHOD /PATH KEY` and `METHOD /PATH KEY CALLER`, the [id of that request](http_id),
/// 5. for several words, the id that has them as its [parts](MessageId::from_parts), such as `SOURCE ID` for a
///    CloudEvent,
/// 6. the [ordered](MessageId::ordered) form of these, if the text ends in a number or a ULID, or is `NUMBER ID`.
///
/// # Errors
///
/// Fails if the text is too long, blank or the nil UUID.
pub fn ids(text: &str) -> Result<Vec<MessageId>> {
    check_size("the id", text.len(), MAX_ID)?;
    let exact = MessageId::new(text).map_err(|_| invalid("it is blank, or contains only zeros"))?;
    let trimmed = trim(text);
    let bare = unquoted(trimmed);
    let mut ids = vec![exact];
    ids.extend([trimmed, bare, &*unescaped(bare)].into_iter().flat_map(MessageId::new));
    ids.extend(parse_uuid(bare));
    ids.extend(http_request_ids(bare).into_iter().flatten());
    ids.extend(multi_part_ids(bare).into_iter().flatten());
    ids.dedup();
    let ordered: Vec<MessageId> = ids.iter().filter_map(|id| ordered_form(text, *id)).collect();
    ids.extend(ordered);
    ids.extend(numbered_ids(bare).into_iter().flatten());
    Ok(ids)
}

/// Returns what a `candidate` of `text` is in a group with ordered ids. While a group switches, a message has records
/// under both, and can be pending under either.
#[doc(hidden)]
pub fn ordered_form(text: &str, candidate: MessageId) -> Option<MessageId> {
    number_in(unquoted(trim(text))).map(|number| with_number(candidate, number))
}

fn numbered_ids(text: &str) -> Option<Vec<MessageId>> {
    let (number, id) = text.split_once(' ')?;
    let number = number.parse().ok()?;
    let candidates = MessageId::new(id)
        .into_iter()
        .chain(multi_part_ids(id).into_iter().flatten());
    Some(candidates.map(|id| with_number(id, number)).collect())
}

/// Returns the id under which the HTTP layer records a request. This is part of the stored format.
///
/// # Errors
///
/// Fails if the method, the path or the key is blank.
pub fn http_id(method: &str, path: &str, caller: Option<&str>, key: &str) -> Result<MessageId> {
    let caller = caller.map(|caller| format!("caller {caller}"));
    MessageId::from_parts([method, path, caller.as_deref().unwrap_or("anybody"), key])
}

fn unquoted(text: &str) -> &str {
    let inside = |quote| text.strip_prefix(quote)?.strip_suffix(quote);
    ['"', '\'', '`'].into_iter().find_map(inside).unwrap_or(text)
}

fn parse_uuid(text: &str) -> Option<MessageId> {
    let digits = text
        .to_ascii_lowercase()
        .replace(|c: char| c.is_whitespace() || "{}-".contains(c), "");
    let digits = digits.trim_start_matches("urn:uuid:").trim_start_matches("0x");
    MessageId::from_uuid(Uuid::try_parse(digits).ok()?).ok()
}

fn multi_part_ids(text: &str) -> Option<Vec<MessageId>> {
    // A space can also belong to the first or the last part.
    let pairs = [text.split_once(' ')?, text.rsplit_once(' ')?].map(|(first, last)| vec![first.trim(), last.trim()]);
    let candidates = pairs.into_iter().chain([text.split_whitespace().collect()]);
    Some(candidates.flat_map(MessageId::from_parts).collect())
}

fn http_request_ids(text: &str) -> Option<Vec<MessageId>> {
    let (method, rest) = text.split_once(' ')?;
    let (path, rest) = rest
        .trim_start()
        .split_once(' ')
        .filter(|(path, _)| path.starts_with('/'))?;
    let method = method.to_ascii_uppercase();
    let rest = rest.trim_start();
    let path = path.split('?').next()?;
    // A space can also belong to the key or to the caller.
    let splits = [rest.split_once(' '), rest.rsplit_once(' ')].into_iter().flatten();
    let candidates = [(rest, None)]
        .into_iter()
        .chain(splits.map(|(key, caller)| (key, Some(caller))));
    Some(
        candidates
            .flat_map(|(key, caller)| http_id(&method, path, caller, unquoted(key)))
            .collect(),
    )
}
