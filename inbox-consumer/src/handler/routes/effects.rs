//! Tells the engine which messages run no handler. Committing such a message is no evidence that the store accepts
//! handlers' writes.

use std::sync::Arc;

use inbox_core::Message;

use super::candidate::Candidate;
use super::route::Route;
use crate::engine::options::Selector;

/// Builds a function that returns whether a message has a handler. `routes` pairs each route with whether it ignores
/// its messages. Returns `None` if every message that can commit has a handler.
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
