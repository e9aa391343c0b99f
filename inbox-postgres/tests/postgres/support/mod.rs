//! What the tests on single servers and on replicated ones share.

pub(crate) mod driver;
pub(crate) mod fixture;
pub(crate) mod two_phase;
