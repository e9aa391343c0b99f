//! [`Class`]: a job's priority, limits and tenant.

use inbox_core::Priority;

/// A job's fairness key, as a number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Tenant(u64);

impl Tenant {
    /// Stands for all jobs without a fairness key.
    pub(crate) const NONE: Self = Self(0);

    /// Stands for a tenant of which we hold no job.
    pub(crate) const UNKNOWN: Self = Self(u64::MAX);

    /// Converts the tenant part of a lane's name.
    pub(crate) fn from_hash(hash: &str) -> Self {
        u64::from_str_radix(hash, 16).map_or(Self::NONE, Self)
    }

    /// Returns the consumer's limit per tenant, if it applies to this one.
    pub(crate) fn limit(self, limit: Option<usize>) -> Option<usize> {
        limit.filter(|_| self != Self::NONE)
    }

    /// Returns the tenant's position in a descending order that starts at `seed` and wraps around.
    pub(crate) const fn rank_from(self, seed: u64) -> u64 {
        seed.wrapping_sub(self.0)
    }
}

/// What decides when a job gets its turn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Class {
    pub(crate) priority: Priority,
    /// An index into `Policies::limited_routes`, if the job's route has limits.
    pub(crate) route: Option<usize>,
    pub(crate) tenant: Tenant,
    /// Whether the job comes from a lane of its route's limits.
    pub(crate) is_from_backlog: bool,
}
