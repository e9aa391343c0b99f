//! How the pages name a message.

use inbox_core::{MessageId, PendingMessage, input};
use maud::{Markup, html};

use crate::html::{link, short};

/// Returns the id as the producer wrote it, if it is known.
pub(crate) fn display_name(message: &PendingMessage) -> String {
    match message.message.original_id.as_str() {
        "" => message.message.id.to_string(),
        original => short(original),
    }
}

/// Returns the id for links and forms: the producer's text if it leads to the message, and otherwise the UUID.
pub(crate) fn link_id(message: &PendingMessage) -> String {
    let original = message.message.original_id.as_str();
    // Browsers change line breaks in forms, and servers reject long URLs.
    let is_safe = original.len() <= 300 && !original.contains(input::is_invisible);
    if is_safe && MessageId::new(original).is_ok_and(|id| id == message.message.id) {
        original.into()
    } else {
        message.message.id.to_string()
    }
}

/// Returns the address of a page about the message.
pub(crate) fn message_url(message: &PendingMessage, path: &str) -> String {
    link(path, &[("group", message.group.as_str()), ("id", &link_id(message))])
}

/// Shows the message's name as a link to its page.
pub(crate) fn link_to(message: &PendingMessage) -> Markup {
    html! { a href=(message_url(message, "message")) { (display_name(message)) } }
}
