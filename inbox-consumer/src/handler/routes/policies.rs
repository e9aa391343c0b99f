//! Turns the settings of routes into the [`Policies`] of their consumer.

use std::num::NonZeroU32;
use std::sync::Arc;

use inbox_core::Message;

use super::candidate::Candidate;
use super::route::Route;
use crate::engine::options::policy::{Cap, Overrides, Policy};
use crate::engine::options::rate::Rate;
use crate::engine::options::{Policies, Selector};
use crate::stored_texts::shared_scope;

/// Returns the mistake if two routes disagree on a limit that they share.
pub(super) fn of<'r>(routes: impl Iterator<Item = &'r Route>) -> Result<Policies, String> {
    let mut all = Policies::default();
    let mut table = Vec::new();
    for route in routes {
        table.push((route.clone(), add(&mut all, route)?));
    }
    if table.iter().any(|(_, policy)| policy.is_some()) {
        all.of_message = Some(Selector(Arc::new(move |message: &Message| {
            let candidate = Candidate::new(message);
            table.iter().find(|(route, _)| route.matches(&candidate))?.1.clone()
        })));
    }
    Ok(all)
}

/// Returns `None` for a route that is like its consumer.
fn add(all: &mut Policies, route: &Route) -> Result<Option<Arc<Policy>>, String> {
    let mut policy = Policy {
        overrides: route.overrides,
        cap: None,
        limit: None,
        has_step: route.has_step,
    };
    if let Some(most) = route.concurrency {
        policy.cap = Some(all.caps.len());
        all.caps.push(Cap {
            most,
            reason: route.name().cap_reason(),
        });
    }
    if let Some(rate) = route.rate {
        let scope = match &route.limit_name {
            Some(name) => shared_scope(name),
            None => route.name().scope(),
        };
        policy.limit = Some(add_limit(&mut all.limits, scope, rate)?);
    }
    all.longest_timeout = all.longest_timeout.max(route.overrides.handler_timeout);
    all.has_single_attempts |= route.overrides.attempts == Some(NonZeroU32::MIN);
    let is_usual = policy.overrides == Overrides::default() && policy.cap.is_none() && policy.limit.is_none();
    Ok((!is_usual).then(|| Arc::new(policy)))
}

fn add_limit(limits: &mut Vec<(String, Rate)>, scope: String, rate: Rate) -> Result<usize, String> {
    match limits.iter().position(|(other, _)| *other == scope) {
        Some(position) if limits[position].1 == rate => Ok(position),
        Some(_) => Err(format!("{scope} have different rates; give them all the same one")),
        None => {
            limits.push((scope, rate));
            Ok(limits.len() - 1)
        }
    }
}
