//! [`Order`]: which messages get ordered ids.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    Unordered,
    /// Those from this number on, which are also recorded under their unordered id.
    Switching {
        first: u64,
    },
    /// Those from this number on.
    Ordered {
        first: u64,
    },
}

impl Order {
    pub(crate) const fn first(self) -> Option<u64> {
        match self {
            Self::Unordered => None,
            Self::Switching { first } | Self::Ordered { first } => Some(first),
        }
    }

    pub(crate) fn applies_to(self, number: u64) -> bool {
        self.first().is_some_and(|first| first <= number)
    }
}
