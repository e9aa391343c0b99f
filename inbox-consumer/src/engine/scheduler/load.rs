//! How many messages the scheduler holds, and from which source.

use std::iter::Sum;
use std::ops::{AddAssign, Index, IndexMut, SubAssign};

use crate::engine::job::{Job, Origin};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Broker,
    Store,
}

impl Source {
    pub(crate) const fn of(job: &Job) -> Self {
        match job.origin {
            Origin::Broker(_) => Self::Broker,
            Origin::Store => Self::Store,
        }
    }

    pub(super) const fn other(self) -> Self {
        match self {
            Self::Broker => Self::Store,
            Self::Store => Self::Broker,
        }
    }
}

/// One value for each source.
#[derive(Debug, Default)]
pub(super) struct BySource<V>([V; 2]);

impl<V> Index<Source> for BySource<V> {
    type Output = V;

    fn index(&self, source: Source) -> &V {
        &self.0[source as usize]
    }
}

impl<V> IndexMut<Source> for BySource<V> {
    fn index_mut(&mut self, source: Source) -> &mut V {
        &mut self.0[source as usize]
    }
}

/// A number of messages, and their size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Load {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

impl Load {
    pub(crate) fn of(job: &Job) -> Self {
        Self {
            messages: 1,
            bytes: job.bytes,
        }
    }
}

impl AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        self.messages = self.messages.saturating_add(other.messages);
        self.bytes = self.bytes.saturating_add(other.bytes);
    }
}

/// Saturates at zero.
impl SubAssign for Load {
    fn sub_assign(&mut self, other: Self) {
        self.messages = self.messages.saturating_sub(other.messages);
        self.bytes = self.bytes.saturating_sub(other.bytes);
    }
}

impl Sum for Load {
    fn sum<I: Iterator<Item = Self>>(loads: I) -> Self {
        let mut sum = Self::default();
        loads.for_each(|load| sum += load);
        sum
    }
}
