//! Simulated hosts in a [`Network`](crate::Network).

/// The Unix group id of the first host. Ordinary systems use neither this id nor the following ones.
const FIRST_GROUP_ID: u32 = 61_000;

/// One of three simulated machines. They share `127.0.0.1`, so the firewall tells their processes apart by Unix group
/// id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Host(u32);

impl Host {
    /// The nodes and sentinels of a cluster are on these hosts, in this order.
    pub const ALL: [Self; 3] = [Self(0), Self(1), Self(2)];

    /// Returns the Unix group id that puts a process on this host.
    pub const fn group_id(self) -> u32 {
        FIRST_GROUP_ID + self.0
    }

    pub(crate) const fn bit(self) -> u32 {
        1 << self.0
    }

    pub(crate) const fn next(self) -> Self {
        Self::ALL[(self.0 as usize + 1) % Self::ALL.len()]
    }
}
