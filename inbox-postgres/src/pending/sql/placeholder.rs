//! Named statement arguments, which are mapped to `$n` placeholders at compile time.

use std::fmt;

/// A positional placeholder, such as `$2`.
#[derive(Clone, Copy)]
pub(super) struct Placeholder(u8);

impl Placeholder {
    /// The consumer group, which `group_query` binds.
    pub(super) const GROUP: Self = Self(1);

    /// The lease ids and tokens, which `leases_query` binds after the group.
    pub(super) const LEASED_IDS: Self = Self::GROUP.next();
    pub(super) const TOKENS: Self = Self::LEASED_IDS.next();

    /// The last of the three arguments for a dequeue's lanes, which follow the group.
    pub(super) const LANES: Self = Self::GROUP.next().next().next();

    pub(super) const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

impl fmt::Display for Placeholder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "${}", self.0)
    }
}

/// Declares a struct with a statement's argument values, and a matching struct with their placeholders. Both come from
/// one field list, so their order can't diverge.
///
/// The placeholder struct has an extra field, `bounds`, for the first placeholder after the listed arguments. If the
/// statement takes lower bounds for its index scans, they start there, and the caller binds them separately.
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
