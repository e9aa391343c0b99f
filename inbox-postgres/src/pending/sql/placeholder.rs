//! Names for the arguments of statements. The compiler turns them into numbers.

use std::fmt;

/// Stands for an argument in a statement, such as `$2`.
#[derive(Clone, Copy)]
pub(super) struct Placeholder(u8);

impl Placeholder {
    /// The argument that `group_query` binds.
    pub(super) const GROUP: Self = Self(1);

    /// The two that `leases_query` adds.
    pub(super) const LEASED_IDS: Self = Self::GROUP.next();
    pub(super) const TOKENS: Self = Self::LEASED_IDS.next();

    pub(super) const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Placeholder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "${}", self.0)
    }
}

/// Declares a struct with the arguments of a statement, and one with their placeholders. Both get their order from this one
/// list. The bounds come last, and the caller binds those that the statement takes.
macro_rules! arguments {
    ($values:ident, $placeholders:ident after $previous:ident { $($(#[$doc:meta])* $name:ident: $type:ty,)+ }) => {
        pub(crate) struct $values {
            $($(#[$doc])* pub(crate) $name: $type,)+
        }

        impl $values {
            pub(crate) fn bind(self, query: $crate::driver::Query<'_>) -> $crate::driver::Query<'_> {
                query$(.bind(self.$name))+
            }
        }

        pub(super) struct $placeholders {
            $(pub(super) $name: super::placeholder::Placeholder,)+
            pub(super) bounds: super::placeholder::Placeholder,
        }

        impl $placeholders {
            pub(super) const ALL: Self = {
                let next = super::placeholder::Placeholder::$previous.next();
                $(
                    let $name = next;
                    let next = next.next();
                )+
                Self { $($name,)+ bounds: next }
            };
        }
    };
}

pub(super) use arguments;
