//! Parses the ids that operators type: message ids, CloudEvent ids and HTTP idempotency keys.

use uuid::Uuid;

use super::text::{check_size, invalid, trim, unescaped};
use crate::error::Result;
use crate::message::MessageId;
use crate::message::ordered::{number_in, with_number};

/// The maximum length of an id entered by an operator, in bytes. To find a message with a longer id, enter its UUID
/// instead.
pub const MAX_ID: usize = 128 * 1024;

/// A hint for an operator whose id lookup found nothing. Explains how to enter an HTTP request's idempotency key so
/// that [`ids`] recognizes it.
pub const HTTP_KEY_HINT: &str =
    "for an HTTP request, write its method, path and key, and its caller if it has one, as in 'POST /webhooks event-1'";

/// A hint for an operator whose id lookup found nothing. Explains how to enter a CloudEvent's id so that [`ids`]
/// recognizes it.
pub const CLOUD_EVENT_HINT: &str = "for a CloudEvent, write its source and its id, as in '/shop pay-17'";

/// A hint for an operator whose id lookup found nothing. The application may have built the id from both a number and a
/// text, with [`MessageId::ordered`]. The hint explains how to enter both so that [`ids`] recognizes them.
#[doc(hidden)]
pub const ORDERED_ID_HINT: &str =
    "if the application orders its ids by its own number, write that number first, as in '1042 pay-a7'";

/// Returns the message ids that an operator's input could refer to. Look them up in this order, and use the first that
/// exists:
///
/// 1. the exact text, as parsed by [`MessageId::new`],
/// 2. the text without surrounding spaces, then also without quotes, and then with its [escape
///    sequences](super::printable) decoded to invisible characters,
/// 3. the text as a UUID, ignoring braces, spaces, hyphens and `urn:uuid:`,
/// 4. for `METHOD /PATH KEY` and `METHOD /PATH KEY CALLER`, the [id of that HTTP request](http_id),
/// 5. for several words, the id with those words as its [parts](MessageId::from_parts), such as `SOURCE ID` for a
///    CloudEvent,
/// 6. the [ordered](MessageId::ordered) form of the ids above, if the text ends in a number or a ULID, or has the form
///    `NUMBER ID`.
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

/// Returns the [ordered](MessageId::ordered) form of `candidate`: the id that sorts by the number at the end of `text`,
/// such as the 17 in `order-17`. Returns `None` if `text` does not end in a number or a ULID.
///
/// `candidate` is the plain id that was parsed from `text`. A lookup may need both ids. While a group migrates from
/// plain to ordered ids, a message is recorded under both, and can be pending under either.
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

/// Returns the message id under which the HTTP layer records a request. The derivation is part of the stored format.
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
    // The words of `text` are the parts of an id, but a part can itself contain spaces. For `a b c`, we therefore try
    // `["a", "b c"]`, `["a b", "c"]` and `["a", "b", "c"]`.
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
    // `rest` is `KEY` or `KEY CALLER`, and both can contain spaces, so we cannot tell where the key ends. Try three
    // readings: all of `rest` is the key, the key ends at the first space, or it ends at the last space.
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
