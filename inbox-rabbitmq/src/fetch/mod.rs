//! Gets messages from a queue. [`subscription`] receives them, and [`order`] lets ordered consumers take turns.

pub(crate) mod order;
pub(crate) mod subscription;
