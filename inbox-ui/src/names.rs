//! Display names and URLs for messages.

use inbox_core::{MessageId, PendingMessage, input};
use maud::{Markup, html};

use crate::html::{link, short};

/// Returns the producer's original id if it is known, and otherwise the message's UUID.
pub(crate) fn display_name(message: &PendingMessage) -> String {
    match message.message.original_id.as_str() {
        "" => message.message.id.to_string(),
        original => short(original),
    }
}

/// Returns the id to use in links and forms. We prefer the readable id that the producer sent, such as `order-17`. If
/// that id is unsafe in a URL or form, or looking it up would not find this message, returns the message's UUID.
pub(crate) fn link_id(message: &PendingMessage) -> String {
    let original = message.message.original_id.as_str();
    // Avoid invisible characters and long ids: browsers rewrite line breaks in forms, and servers reject long URLs.
    let is_safe = original.len() <= 300 && !original.contains(input::is_invisible);
    if is_safe && MessageId::new(original).is_ok_and(|id| id == message.message.id) {
        original.into()
    } else {
        message.message.id.to_string()
    }
}

/// Returns the relative URL of the `path` endpoint (such as `payload` or `repair`) for this message.
pub(crate) fn message_url(message: &PendingMessage, path: &str) -> String {
    link(path, &[("group", message.group.as_str()), ("id", &link_id(message))])
}

/// Renders the message's name as a link to its detail page.
pub(crate) fn link_to(message: &PendingMessage) -> Markup {
    html! { a href=(message_url(message, "message")) { (display_name(message)) } }
}
