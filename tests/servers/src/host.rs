//! The places of processes in a [`Network`](crate::Network).

/// This id and the next ones are not in use on ordinary systems.
const FIRST_GROUP_ID: u32 = 61_000;

/// One of three pretended machines. They share `127.0.0.1`, and the firewall knows their processes by a group id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Host(u32);

impl Host {
    /// The nodes and sentinels of a cluster are on these hosts, in this order.
    pub const ALL: [Self; 3] = [Self(0), Self(1), Self(2)];

    /// Returns the group id with which a process is on this host.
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
