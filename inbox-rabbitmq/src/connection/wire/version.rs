//! [`Version`], the release of a RabbitMQ server.

use std::fmt;

use lapin::types::FieldTable;

/// The major and the minor number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(u32, u32);

impl Version {
    /// Earlier clusters route as if a classic queue did not exist while its node is down.
    pub(crate) const KEEPS_ROUTES: Self = Self(3, 11);
    /// Earlier quorum queues may count a consumer for as long as its node is down.
    pub(crate) const COUNTS_LIVE_CONSUMERS: Self = Self(4, 0);
    /// Quorum queues have two priorities, without any setting.
    pub(crate) const TWO_PRIORITIES: Self = Self(4, 0);
    /// Quorum queues have many priorities.
    pub(crate) const MANY_PRIORITIES: Self = Self(4, 3);

    /// Reads the properties with which a server greets. Other products have their own numbers.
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
