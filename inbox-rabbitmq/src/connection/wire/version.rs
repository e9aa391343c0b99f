//! [`Version`], the release of a RabbitMQ server.

use std::fmt;

use lapin::types::FieldTable;

/// A RabbitMQ major and minor version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(u32, u32);

impl Version {
    /// Before this version, a cluster routes messages as if a classic queue did not exist while the queue's node is
    /// down.
    pub(crate) const KEEPS_ROUTES: Self = Self(3, 11);
    /// Before this version, a quorum queue may keep counting a consumer for as long as that consumer's node is down.
    pub(crate) const COUNTS_LIVE_CONSUMERS: Self = Self(4, 0);
    /// From this version, every quorum queue has two priority levels, without any configuration.
    pub(crate) const TWO_PRIORITIES: Self = Self(4, 0);
    /// From this version, quorum queues have more than two priority levels.
    pub(crate) const MANY_PRIORITIES: Self = Self(4, 3);

    /// Parses the version from the server properties in `connection.start`. Returns `None` for AMQP servers other than
    /// RabbitMQ, whose version numbers are unrelated.
    pub(crate) fn of(server: &FieldTable) -> Option<Self> {
        let text = |name: &str| str::from_utf8(server.inner().get(name)?.as_long_string()?.as_bytes()).ok();
        text("product").filter(|product| product.contains("RabbitMQ"))?;
        let mut numbers = text("version")?.split('.').map(str::parse);
        Some(Self(numbers.next()?.ok()?, numbers.next()?.ok()?))
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}
