//! Turns the settings of routes into the [`Policies`] of their consumer.

use std::sync::Arc;

use inbox_core::Message;
use inbox_core::for_consumers::queue::Owner;

use super::candidate::Candidate;
use super::route::Route;
use crate::engine::options::policy::{LimitedRoute, Overrides, Policy};
use crate::engine::options::rate::Rate;
use crate::engine::options::{Policies, Selector};
use crate::stored_texts::shared_scope;

/// Collects the routes' policies. Fails if two routes share a rate limit but specify different rates.
pub(super) fn of<'r>(routes: impl Iterator<Item = &'r Route>) -> Result<Policies, String> {
    let mut policies = Policies::default();
    let mut table = Vec::new();
    for route in routes {
        let policy = add(&mut policies, route)?;
        policies.route_names.push(route.name().as_str().into());
        table.push((route.clone(), policy));
    }
    if table.iter().any(|(_, policy)| policy.is_some()) {
        policies.selector = Some(Selector(Arc::new(move |message: &Message| {
            let candidate = Candidate::new(message);
            table.iter().find(|(route, _)| route.matches(&candidate))?.1.clone()
        })));
    }
    Ok(policies)
}

/// Registers a route's limits and returns its policy, or `None` if the route only uses the consumer's settings.
fn add(policies: &mut Policies, route: &Route) -> Result<Option<Arc<Policy>>, String> {
    let mut policy = Policy {
        overrides: route.overrides,
        concurrency_limit: None,
        rate_limit: None,
        limited_route: None,
        has_step: route.has_step,
        has_failure_handler: route.has_failure_handler,
    };
    if let Some(limit) = route.concurrency {
        policy.concurrency_limit = Some(policies.concurrency_limits.len());
        policies.concurrency_limits.push(limit);
    }
    if let Some(rate) = route.rate {
        let scope = match &route.limit_name {
            Some(name) => shared_scope(name),
            None => route.name().scope(),
        };
        policy.rate_limit = Some(add_limit(&mut policies.rate_limits, scope, rate)?);
    }
    if policy.concurrency_limit.is_some() || policy.rate_limit.is_some() {
        policy.limited_route = Some(policies.limited_routes.len());
        policies.limited_routes.push(LimitedRoute {
            owner: Owner::route(route.name().as_str()),
            concurrency_limit: policy.concurrency_limit,
            rate_limit: policy.rate_limit,
        });
    }
    policies.max_timeout = policies.max_timeout.max(route.overrides.handler_timeout);
    let is_default = policy.overrides == Overrides::default()
        && policy.limited_route.is_none()
        && !policy.has_step
        && !policy.has_failure_handler;
    Ok((!is_default).then(|| Arc::new(policy)))
}

fn add_limit(limits: &mut Vec<(String, Rate)>, scope: String, rate: Rate) -> Result<usize, String> {
    match limits.iter().position(|(other, _)| *other == scope) {
        Some(index) if limits[index].1 == rate => Ok(index),
        Some(_) => Err(format!("{scope} have different rates; give them all the same one")),
        None => {
            limits.push((scope, rate));
            Ok(limits.len() - 1)
        }
    }
}
