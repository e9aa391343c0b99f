//! Tells the engine which messages run no handler, such as ignored messages.
//!
//! The engine takes a successful commit as a sign that the store is healthy. A message without a handler writes only to
//! the inbox's own tables, so its commit says nothing about the application's tables.

use std::sync::Arc;

use inbox_core::Message;

use super::candidate::Candidate;
use super::route::Route;
use crate::engine::options::Selector;

/// Builds a function that returns whether a message has a handler. Returns `None` if the answer would be yes for every
/// message that can succeed.
///
/// The `bool` in each entry of `routes` is true if that route ignores its messages.
pub(super) fn has_handler(routes: &[(Route, bool)], ignores_unknown: bool) -> Option<Selector<bool>> {
    let mut table = Vec::new();
    for (route, is_ignored) in routes {
        table.push((route.clone(), !is_ignored && !route.is_step_only));
    }
    if !ignores_unknown && table.iter().all(|(_, has_handler)| *has_handler) {
        return None;
    }
    Some(Selector(Arc::new(move |message: &Message| {
        let candidate = Candidate::new(message);
        let found = table.iter().find(|(route, _)| route.matches(&candidate));
        found.is_some_and(|(_, has_handler)| *has_handler)
    })))
}
